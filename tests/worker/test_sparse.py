"""The code of sparse vectors: what is decoded was encoded, in nearly the fewest bits."""

import contextlib
import tracemalloc

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from decent.errors import ProtocolError
from decent.worker.codes import sparse
from decent.worker.slots import Array
from decent.worker.wire.messages import Layer

from .common import examples

UNIT = 2.0**-28
VECTORS = arrays(np.float32, st.integers(1, 3000), elements=st.floats(-1e6, 1e6, width=32))


@given(VECTORS, st.floats(1e-4, 0.9))
@examples(200)
def test_the_largest_values_are_sent_and_make_the_rest_smaller(values: Array, share: float) -> None:
    encoded = sparse.encode(values, share, UNIT)
    if encoded is None:
        assert np.abs(values).max() < UNIT
        return
    positions, integers = sparse.decode(encoded.layers, encoded.payload, values.size)
    np.testing.assert_array_equal(positions, encoded.vector.positions)
    np.testing.assert_array_equal(integers, encoded.vector.integers)
    assert np.abs(values[positions]).min() >= np.abs(np.delete(values, positions)).max(initial=0)
    assert positions.size <= 2 * max(1, round(share * values.size))
    sent = values[positions].astype(float)
    assert np.linalg.norm(sent - integers * UNIT) < np.linalg.norm(sent)


@pytest.mark.parametrize("bits", [0.01, 0.1, 1.0])
def test_the_size_is_as_planned_and_near_the_entropy(bits: float) -> None:
    values = np.random.default_rng(0).normal(size=1 << 19).astype(np.float32)
    encoded = sparse.encode(values, sparse.density_for_bits(bits), UNIT)
    assert encoded is not None
    used = 8 * encoded.payload.size / values.size
    p = encoded.vector.positions.size / values.size
    entropy = p - p * np.log2(p) - (1 - p) * np.log2(1 - p)  # of signs and positions
    assert used == pytest.approx(bits, rel=0.25)
    assert used < 1.1 * entropy


@given(
    st.lists(
        st.builds(Layer, st.integers(1, 40) | st.integers(1, 2**32 - 1), st.just(5)), max_size=4
    ),
    st.binary(min_size=1, max_size=64),
    st.sampled_from([1, 50, 1 << 30]),
)
@examples(500)
def test_any_bytes_are_refused_or_valid_and_take_little_memory(
    layers: list[Layer], data: bytes, size: int
) -> None:
    tracemalloc.start()
    with contextlib.suppress(ProtocolError):
        positions, integers = sparse.decode(layers, np.frombuffer(data, np.uint8), size)
        assert (np.diff(positions, prepend=-1, append=size) > 0).all()
        assert len(positions) == len(integers) == layers[0].count
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 200_000
