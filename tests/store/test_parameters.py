"""A model's tensors behave as one flat vector, whatever their layout and type."""

import math
from collections.abc import Sequence

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor
from worker.common import examples

from decent.store import Parameters
from decent.worker import jobs
from decent.worker.codes.vectors import UNIT, SparseVector, sample_stride
from decent.worker.jobs import Apply, Code, Term
from decent.worker.slots import Array

from .bench import KINDS, REFERENCE, Bench, any_vector, expand, noise

SHAPE = st.lists(st.integers(0, 12), max_size=4).map(tuple)
SHAPES = st.lists(SHAPE, min_size=1, max_size=5) | st.just([(), (3,), (2, 2)] * 200)


def tensors_of(
    values: Array, shapes: Sequence[tuple[int, ...]], is_contiguous: bool
) -> list[Tensor]:
    tensors = []
    parts = torch.from_numpy(values).split([*map(math.prod, shapes)])
    for part, shape in zip(parts, shapes, strict=True):
        tensor = part.view(shape).clone()
        if not is_contiguous and len(shape) == 1:
            tensor = tensor.repeat_interleave(2)[::2]
        elif not is_contiguous:
            tensor = tensor.transpose(0, -1).contiguous().transpose(0, -1)
        tensors.append(torch.nn.Parameter(tensor))
    return tensors


def flat(tensors: Sequence[Tensor]) -> Array:
    return torch.cat([each.detach().reshape(-1).float() for each in tensors]).numpy()


@pytest.mark.parametrize("is_contiguous", [True, False])
@given(SHAPES.filter(lambda shapes: sum(map(math.prod, shapes)) > 1), st.data())
@examples(60)
def test_jobs_do_to_tensors_what_they_do_to_one_array(
    is_contiguous: bool, shapes: list[tuple[int, ...]], data: st.DataObject
) -> None:
    size = sum(map(math.prod, shapes))
    first = data.draw(st.integers(1, size - 1))
    sizes = [first, size - first]
    tensors = tensors_of(noise(size), shapes, is_contiguous)
    strides = [each.stride() for each in tensors]
    bench = Bench(Parameters(tensors, torch.float32), sizes)
    expected = noise(size)

    bench.run(jobs.Write(first, noise(size - first, 1)), jobs.Add(0, noise(first, 2)))
    expected[first:] = noise(size - first, 1)
    expected[:first] += noise(first, 2)
    for piece, span in enumerate(bench.spans):
        vector = any_vector(data.draw(st.sampled_from(KINDS)), sizes[piece])
        bench.run(Apply(REFERENCE, piece, [Term(vector, 0, UNIT)]))
        expected[span] += (UNIT * expand(vector, sizes[piece])).astype(np.float32)

    np.testing.assert_array_equal(flat(tensors), expected)
    assert [each.stride() for each in tensors] == strides
    np.testing.assert_array_equal(bench.parameters(), expected)
    found, (sample, _) = bench.run(jobs.Encode(REFERENCE, 1, Code.VALUES), jobs.Sample())
    np.testing.assert_array_equal(found.arrays[0], expected[first:])
    np.testing.assert_array_equal(sample, expected[:: sample_stride(size, jobs.SAMPLED_PARAMETERS)])


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
def test_changes_below_the_precision_of_the_tensors_add_up(dtype: torch.dtype) -> None:
    tensors = [torch.ones(20, 10, dtype=dtype).T, torch.ones(100)]
    bench = Bench(Parameters(tensors, torch.float32))
    update = Term(SparseVector(np.arange(300), np.full(300, round(2**-13 / UNIT))), 1, UNIT)
    bench.apply(update)
    assert set(flat(tensors[:1])) == {1}
    assert set(bench.parameters()) == {1 + 2**-13}
    for _ in range(255):
        bench.apply(update)
    assert set(flat(tensors)) == {1 + 2**-5}
    assert set(bench.encode().arrays[0]) == {1}


def test_what_bfloat16_rounds_off_is_no_unsent_change() -> None:
    tensors = [torch.zeros(300, dtype=torch.bfloat16)]
    bench = Bench(Parameters(tensors, torch.float32))
    bench.apply(Term(any_vector("signs", 300), 1))
    bench.run(jobs.Load(REFERENCE))
    common = (UNIT * bench.integers()).astype(np.float32)
    assert torch.equal(tensors[0], torch.from_numpy(common).bfloat16())
    assert bench.encode().norm == 0


def test_a_sample_tells_the_changes_of_jobs_from_steps() -> None:
    tensor = torch.zeros(300)
    bench = Bench(Parameters([tensor], torch.float32))
    bench.run(jobs.Sample())
    tensor += 1
    bench.run(jobs.Add(0, np.full(300, 0.25, np.float32)))
    [(values, added)] = bench.run(jobs.Sample())
    assert set(values) == {1.25}
    assert set(added) == {0.25}
