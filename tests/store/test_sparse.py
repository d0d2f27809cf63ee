"""The code of sparse vectors: what is decoded was encoded, in nearly the fewest bits."""

from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays
from worker.common import examples

from decent.store.workspace import workspace_on
from decent.worker.codes import sparse
from decent.worker.codes.vectors import UNIT, Coded, SparseVector
from decent.worker.jobs import Term
from decent.worker.slots import Array

from .bench import Bench, Sender, expand, noise

VECTORS = arrays(
    st.sampled_from([np.float32, np.float64]),
    st.integers(1, 3000),
    elements=st.floats(-1e6, 1e6, width=32),
)


def encode(values: Array, share: float) -> Coded | None:
    return Sender([values.shape], values.dtype).encode(values, 0, share=share)


@given(VECTORS, st.floats(1e-4, 0.9))
@examples(200)
def test_the_largest_values_are_sent_and_make_the_rest_smaller(values: Array, share: float) -> None:
    encoded = encode(values, share)
    if encoded is None:
        assert np.abs(values).max() < UNIT
        return
    assert not isinstance(encoded.layers, int)
    vector = sparse.decode(encoded.layers, encoded.payload, values.size)
    np.testing.assert_equal(tuple(vector), tuple(encoded.vector))
    positions, integers = vector
    assert np.abs(values[positions]).min() >= np.abs(np.delete(values, positions)).max(initial=0)
    assert positions.size <= 2 * max(1, round(share * values.size))
    sent = values[positions].astype(float)
    assert np.linalg.norm(sent - integers * UNIT) < np.linalg.norm(sent)

    bench = Bench(np.zeros_like(values))
    bench.apply(Term(vector, 1, UNIT))
    expected = expand(vector, values.size)
    np.testing.assert_array_equal(bench.integers(), expected)
    np.testing.assert_array_equal(bench.parameters(), (UNIT * expected).astype(values.dtype))


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("bits", [0.01, 0.1, 1.0])
def test_the_size_is_as_planned_and_near_the_entropy(bits: float, dtype: Any) -> None:
    values = np.random.default_rng(0).normal(size=1 << 19).astype(dtype)
    encoded = encode(values, sparse.density_for_bits(bits))
    assert encoded is not None
    assert isinstance(encoded.vector, SparseVector)
    used = 8 * encoded.payload.size / values.size
    p = encoded.vector.positions.size / values.size
    entropy = p - p * np.log2(p) - (1 - p) * np.log2(1 - p)  # of signs and positions
    assert used == pytest.approx(bits, rel=0.25)
    assert used < 1.1 * entropy


def test_what_is_sent_does_not_depend_on_earlier_models() -> None:
    """Otherwise a replay would differ from its run."""
    workspace_on.cache_clear()
    first = encode(noise(10_000), 0.3)
    encode(noise(100_000), 0.3)
    again = encode(noise(10_000), 0.3)
    assert first is not None
    assert again is not None
    np.testing.assert_array_equal(again.payload, first.payload)
