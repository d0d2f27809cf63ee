"""The decoder of sparse vectors takes any bytes. tests/store has the round trips."""

import contextlib
import tracemalloc

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from decent.errors import ProtocolError
from decent.worker.codes import sparse
from decent.worker.wire.messages import Layer

from .common import examples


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
