"""The dense code in the store, next to plain numpy."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from worker.common import examples

from decent.errors import ProtocolError
from decent.schedule import stream
from decent.worker.codes import dense
from decent.worker.codes.vectors import UNIT, DenseVector
from decent.worker.jobs import Apply, Code, Term

from .bench import REFERENCE, SIZES, Bench, Sender, any_vector, expand, noise, unpack


@pytest.mark.parametrize("code", [Code.SIGNS, Code.TWO_BITS, Code.THIRDS], ids=str)
@given(SIZES, st.integers(0, 99))
@examples(40)
def test_values_become_the_nearest_level(code: Code, size: int, seed: int) -> None:
    values = noise(size, seed)
    bits = 1 if code is Code.SIGNS else 2
    bench = Bench(values)
    found = bench.encode(code)
    scales, codes, *gains = found.arrays
    payload = dense.payload_of(scales, codes, UNIT)
    assert payload is not None
    sent = UNIT * unpack(payload, size, bits)
    for start in range(0, size, 256):
        part = values[start : start + 256].astype(np.float64)
        scale = {
            Code.SIGNS: np.abs(part).mean(),
            Code.TWO_BITS: part @ part / np.abs(part).sum(),
            Code.THIRDS: np.abs(part).max() * 2 / 3,
        }[code]
        levels = np.array([-scale, scale, 0][: bits + 1])
        least = np.abs(part[:, None] - levels).min(axis=1)
        np.testing.assert_allclose(np.abs(part - sent[start : start + 256]), least, atol=1e-7)
    vector = dense.decode(bits, payload, size)
    removed = gains[0].sum() if gains else dense.removed_by_signs(scales, vector, UNIT, size)
    assert removed == pytest.approx(values @ values - np.sum((values - sent) ** 2), rel=1e-4)
    assert found.norm == pytest.approx(np.linalg.norm(values.astype(float)), rel=1e-5)
    bench.apply(Term(vector, 1, UNIT))
    np.testing.assert_array_equal(UNIT * bench.integers(), sent)


@given(SIZES, st.sampled_from([1, 2]), st.data())
@examples(60)
def test_any_payload_is_refused_or_stays_inside_its_piece(
    size: int, bits: int, data: st.DataObject
) -> None:
    random = stream(data.draw(st.integers(0, 999)), "payload")
    surplus = data.draw(st.sampled_from([0, 0, 0, -1, 4, -1024]))
    payload = random.integers(256, size=dense.payload_bytes(size, bits) + surplus, dtype=np.uint8)
    scales = payload[: payload.size // 4 * 4].view(np.uint32)[: dense.groups_in(size)]
    scales >>= data.draw(st.sampled_from([0, 2, 2, 20]))
    if surplus or scales.max() > 2**30:
        with pytest.raises(ProtocolError, match="malformed update"):
            dense.decode(bits, payload, size)
        return
    vector = dense.decode(bits, payload, size)
    expected = unpack(payload, size, bits)
    assert np.abs(expected).max() <= vector.largest
    bench = Bench(np.zeros(size + 600, np.float32), [300, size, 300])
    bench.run(Apply(REFERENCE, 1, [Term(vector, 1, UNIT)]))
    floats = np.pad(expected, 300).astype(np.float32)
    np.testing.assert_array_equal(bench.integers(), np.pad(expected, 300))
    np.testing.assert_array_equal(bench.parameters() / UNIT, floats)

    held = any_vector(data.draw(st.sampled_from(["signs", "two bits"])), size)
    bench.run(Apply(REFERENCE, 1, [Term(vector, 1, -UNIT), Term(held, 0, UNIT / 2)]))
    of_held = np.pad(expand(held, size) / 2, 300)
    np.testing.assert_allclose(bench.parameters() / UNIT, of_held, atol=2**8)  # float32 at 2**30
    np.testing.assert_array_equal(bench.integers(), np.pad(2 * expected, 300))

    positions = np.arange(
        data.draw(st.integers(0, size - 1)), size, data.draw(st.integers(1, size))
    )
    np.testing.assert_array_equal(vector.at(positions), expected[positions])


@pytest.mark.parametrize(
    ("where", "value", "bits"),
    [
        pytest.param(slice(0), 0, 1, id="noise"),
        pytest.param(slice(30_000), 0, 1, id="a frozen layer"),
        pytest.param(slice(None, None, 2), 0, 2, id="pruned"),
        pytest.param(slice(5, 6), 3, 2, id="one value was written"),
        pytest.param(slice(None), 50, None, id="too large"),
        pytest.param(slice(None), 0, None, id="unchanged"),
    ],
)
def test_the_code_suits_the_values(where: slice, value: float, bits: int | None) -> None:
    values = 1e-3 * stream(0, "step").normal(size=60_000).astype(np.float32)
    values[where] = value
    sender = Sender([values.shape])
    sender.encode(noise(values.size), 1)  # finds no weight that has stayed 0
    coded = sender.encode(values, 1)
    is_dense = coded is not None and isinstance(coded.vector, DenseVector)
    assert (coded.layers if coded and is_dense else None) == bits


def test_a_row_that_has_stayed_zero_is_not_moved() -> None:
    table = noise(200 * 100).reshape(200, 100)
    table[0] = 0
    coded = Sender([table.shape]).encode(table, 1)
    assert coded is not None
    assert coded.layers == 2
    assert not expand(coded.vector, table.size)[:100].any()
