"""The merge of a run takes the mean of what adapters change, not of their factors."""

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from decent.merge import average
from decent.model.run_adapters import merge_adapters
from decent.model.vector import Layout, load_vector, to_vector

RANK = 3


class Adapted(nn.Module):
    """A frozen layer with an adapter, and a head."""

    def __init__(self, outputs: int = 12, inputs: int = 10) -> None:
        super().__init__()
        self.lora_A = nn.Linear(inputs, RANK, bias=False)
        self.lora_B = nn.Linear(RANK, outputs, bias=False)
        self.head = nn.Linear(outputs, 2)

    def change(self) -> torch.Tensor:
        return (self.lora_B.weight @ self.lora_A.weight).detach().double()


def models(seed: int, workers: int, apart: float) -> list[Adapted]:
    """Models whose parameters have a common part, and one of their own times `apart`."""
    torch.manual_seed(seed)
    common = to_vector(Adapted())
    found = []
    for _ in range(workers):
        model = Adapted()
        load_vector(model, common + apart * to_vector(model))
        found.append(model)
    return found


def merged_model(own: list[Adapted], weights: list[float]) -> tuple[Adapted, float | None, Adapted]:
    """The merged model, how far the mean of the factors was off, and the model with that mean."""
    vectors = [to_vector(model) for model in own]
    mean = average(vectors, weights)
    layout = Layout.of(own[0])
    vector, off = merge_adapters(layout, mean, vectors, lambda each: average(each, weights))
    merged, plain = Adapted(), Adapted()
    load_vector(merged, vector)
    load_vector(plain, mean)
    return merged, off, plain


@given(
    st.integers(0, 2**32),
    st.lists(st.floats(0.1, 3), min_size=2, max_size=6),
    st.floats(0.1, 0.5),
)
def test_the_change_is_close_to_the_best_one(seed: int, weights: list[float], apart: float) -> None:
    own = models(seed, len(weights), apart)
    exact = average([model.change() for model in own], weights)
    merged, _, plain = merged_model(own, weights)
    lost = torch.linalg.norm(torch.linalg.svdvals(exact)[RANK:])
    error = torch.linalg.norm(merged.change() - exact)
    size = torch.linalg.norm(exact)
    assert error <= 1.1 * lost + 0.011 * size
    assert error <= torch.linalg.norm(plain.change() - exact) + 0.001 * size
    torch.testing.assert_close(merged.head.weight, plain.head.weight)


def test_factors_stay_if_their_mean_is_right() -> None:
    own = models(0, 4, apart=1e-4)
    merged, off, plain = merged_model(own, [1.0] * 4)
    assert off is not None
    assert 0 < off < 0.01
    assert torch.equal(merged.lora_A.weight, plain.lora_A.weight)


def test_an_adapter_that_has_learnt_nothing_stays() -> None:
    own = models(0, 3, apart=0.3)
    for model in own:
        nn.init.zeros_(model.lora_B.weight)
    merged, off, _ = merged_model(own, [1.0] * 3)
    assert off == 0
    assert not merged.change().any()


def test_models_without_adapters_have_no_error() -> None:
    model = nn.Linear(2, 2)
    vector = to_vector(model)
    merged, off = merge_adapters(Layout.of(model), vector, [vector], lambda each: each[0])
    assert off is None
    assert merged is vector


@pytest.mark.parametrize("workers", [2, 5])
def test_workers_get_equal_factors_although_they_round_differently(workers: int) -> None:
    """Each worker computes with slightly different numbers, as on another processor."""
    own = models(1, workers, apart=0.5)
    vectors = [to_vector(model) for model in own]
    mean = average(vectors, [1.0] * workers)
    layout = Layout.of(own[0])
    shared: list[np.ndarray] = []  # the means that worker 0 has taken, which all workers get

    def first(each: list[np.ndarray]) -> np.ndarray:
        shared.append(average(each, [1.0] * workers))
        return shared[-1]

    expected, _ = merge_adapters(layout, mean, vectors, first)
    means = iter([*shared])
    noise = np.random.default_rng(0)
    rounded = [vector * (1 + 1e-7 * noise.standard_normal(vector.size)) for vector in vectors]
    found, _ = merge_adapters(layout, mean, rounded, lambda _: next(means))
    assert np.array_equal(found, expected)


def test_the_order_of_the_factors_follows_from_their_shapes() -> None:
    """A layer may compute x·A·B with its own factors, or have convolutions."""

    class Own(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.lora = nn.ParameterDict({"A": torch.randn(20, 2), "B": torch.randn(2, 10)})

    class Convolution(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.lora_A = nn.Conv2d(6, 2, 3, bias=False)
            self.lora_B = nn.Conv2d(2, 8, 1, bias=False)

    def change(model: nn.Module) -> torch.Tensor:
        a, b = (each.detach().double().flatten(1) for each in model.parameters())
        return a @ b if isinstance(model, Own) else b @ a

    for kind in (Own, Convolution):
        one = kind()
        other = kind()
        vectors = [to_vector(one), to_vector(other)]
        mean = average(vectors, [1.0, 1.0])
        vector, _ = merge_adapters(
            Layout.of(one), mean, vectors, lambda each: average(each, [1.0, 1.0])
        )
        exact = (change(one) + change(other)) / 2
        load_vector(one, vector)
        lost = torch.linalg.norm(torch.linalg.svdvals(exact)[2:])
        assert torch.linalg.norm(change(one) - exact) < 1.01 * lost + 1e-5
