"""Which tensors share memory, for views of every layout."""

from collections.abc import Callable
from itertools import product

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn

from decent.errors import ModelError
from decent.model.memory import overlapping_pairs, overlaps_itself
from decent.model.vector import Layout, bind_to_vector, check_no_shared_memory

BASE = torch.arange(48.0)


@st.composite
def views(draw: st.DrawFn) -> Tensor:
    """Of BASE, with any strides, also of 0 and across."""
    shape = draw(st.lists(st.integers(1, 4), min_size=0, max_size=3))
    strides = [draw(st.integers(0, 9)) for _ in shape]
    last = sum((n - 1) * step for n, step in zip(shape, strides, strict=True))
    start = draw(st.integers(0, max(0, 47 - last)))
    if start + last > 47:
        return BASE[:0]
    view = BASE.as_strided(shape, strides, start)
    return view.view(torch.int32) if draw(st.booleans()) else view


def reached(tensor: Tensor) -> list[int]:
    """Places in BASE of all values, one by one."""
    return [
        tensor.storage_offset()
        + sum(k * step for k, step in zip(index, tensor.stride(), strict=True))
        for index in product(*(range(n) for n in tensor.shape))
    ]


@given(st.lists(views(), min_size=2, max_size=4))
@settings(max_examples=300, deadline=None)
def test_views_overlap_where_they_reach_the_same_value(tensors: list[Tensor]) -> None:
    named = {str(k): tensor for k, tensor in enumerate(tensors)}
    expected = {
        frozenset((a, b))
        for a in named
        for b in named
        if a < b and set(reached(named[a])) & set(reached(named[b]))
    }
    assert set(map(frozenset, overlapping_pairs(named))) == expected
    for tensor in tensors:
        places = reached(tensor)
        assert overlaps_itself(tensor) == (len(set(places)) < len(places))


def pair(make: Callable[[Tensor], Tensor], width: int = 4) -> nn.Module:
    """A model whose `b` is `make(a)`, as parameters of their own."""
    model = nn.Module()
    model.a = nn.Parameter(torch.randn(width, width))
    model.b = nn.Parameter(make(model.a.data))
    return model


def buffered(make: Callable[[Tensor], Tensor], persistent: bool = True) -> nn.Module:
    model = pair(torch.clone)
    model.register_buffer("c", make(model.a.data), persistent=persistent)
    return model


def frozen() -> nn.Module:
    model = pair(lambda a: a.T)
    model.b.requires_grad_(False)
    return model


ENTANGLED = {
    "the same": lambda: pair(lambda a: a),
    "transposed": lambda: pair(lambda a: a.T),
    "permuted": lambda: pair(lambda a: a.view(2, 2, 4).permute(2, 0, 1)),
    "strided": lambda: pair(lambda a: a[:, ::2]),
    "offset": lambda: pair(lambda a: a[1:]),
    "partly": lambda: pair(lambda a: a.flatten()[3:9]),
    "a diagonal": lambda: pair(lambda a: a.diagonal()),
    "of another shape": lambda: pair(lambda a: a.view(2, 8)),
    "expanded": lambda: pair(lambda a: a[:1].clone().expand(4, 4)),
    "of its own kind": lambda: pair(lambda a: a.clone().as_strided((4, 2), (1, 1))),
    "frozen": frozen,
    "a buffer": lambda: buffered(lambda a: a),
    "a buffer across": lambda: buffered(lambda a: a.T),
    "a buffer that is not kept": lambda: buffered(lambda a: a[0], persistent=False),
}


@pytest.mark.parametrize("kind", ENTANGLED)
def test_tensors_that_would_be_separated_are_refused(kind: str) -> None:
    model = ENTANGLED[kind]()
    layout = Layout.of(model)
    before = [parameter.data_ptr() for parameter in model.parameters()]
    with pytest.raises(ModelError, match=r"(?s)share memory.*(ssign the parameter|not expanded)"):
        bind_to_vector(model, torch.zeros(layout.numel))
    assert before == [parameter.data_ptr() for parameter in model.parameters()]


APART = {
    "halves by rows": lambda: halves(lambda a: (a[:2], a[2:])),
    "halves by columns": lambda: halves(lambda a: (a[:, :2], a[:, 2:])),
    "every other": lambda: halves(lambda a: (a[::2], a[1::2])),
    "a triangle of slices": lambda: halves(lambda a: (a[0], a[1:, 0])),
}


def halves(cut: Callable[[Tensor], tuple[Tensor, Tensor]]) -> nn.Module:
    model = nn.Module()
    model.a, model.b = map(nn.Parameter, cut(torch.randn(4, 4)))
    return model


@pytest.mark.parametrize("kind", APART)
def test_parts_of_one_storage_that_do_not_overlap_are_moved(kind: str) -> None:
    model = APART[kind]()
    before = [parameter.detach().clone() for parameter in model.parameters()]
    bind_to_vector(model, torch.zeros(Layout.of(model).numel))
    for parameter, value in zip(model.parameters(), before, strict=True):
        assert torch.equal(parameter, value)


def test_a_parameter_that_is_also_a_buffer_stays_shared() -> None:
    model = pair(torch.clone)
    model.register_buffer("c", model.a)
    check_no_shared_memory(model)
    vector = torch.zeros(Layout.of(model).numel)
    bind_to_vector(model, vector)
    vector += 1
    assert model.c is model.a


def test_models_with_many_parameters_are_checked_quickly() -> None:
    model = nn.ModuleList(nn.Linear(3, 3) for _ in range(2000))
    check_no_shared_memory(model)
