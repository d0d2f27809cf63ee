"""Low-rank factors: what they carry, and that the store multiplies them exactly."""

import math
import zlib
from contextlib import suppress
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from worker.common import examples

from decent.errors import ProtocolError
from decent.schedule import stream
from decent.worker.codes import factors
from decent.worker.codes.coder import IN_FACTORS
from decent.worker.codes.tensors import Block, Tensors
from decent.worker.codes.vectors import UNIT, FactorVector, Vector
from decent.worker.gossip.edge import RESOLUTION
from decent.worker.jobs import Code, Term
from decent.worker.slots import Array

from .bench import Bench, Sender, expand
from .matrices import ANY_SHAPES, STEP, change


def encode(
    encoder: factors.FactorEncoder, values: Array, bits: float
) -> tuple[Array, FactorVector, float]:
    """Make the passes that `Coder` does, whether or not factors suit the values."""
    bench = Bench(values.ravel())
    ranks = encoder.ranks_for(bits)
    for _ in range(1 if encoder.has_directions else 2):
        found = bench.encode(Code.FACTORS, blocks=encoder.blocks, bases=encoder.bases_for(ranks))
        exact = encoder.approximate(found.arrays)
    return encoder.encode(exact, ranks, RESOLUTION)


def in_store(vector: Vector, size: int) -> Array:
    """Return the integers that a store computes for a vector."""
    bench = Bench(np.zeros(size, np.float32))
    bench.apply(Term(vector, 1))
    return bench.integers().astype(np.int64)


def round_trip(
    matrix: Array, bits: float, encoder: factors.FactorEncoder | None = None
) -> tuple[Array, int]:
    blocks = [Block(0, *matrix.shape)]
    payload, own, removed = encode(encoder or factors.FactorEncoder(blocks), matrix, bits)
    integers = in_store(factors.decode(payload, blocks), matrix.size)
    assert np.array_equal(expand(own, matrix.size), integers)
    sent = RESOLUTION * integers.reshape(matrix.shape)
    squared = float(np.sum(matrix.astype(float) ** 2))
    assert removed == pytest.approx(carried(matrix, sent) * squared, rel=0.01, abs=1e-12)
    return sent, payload.size


def carried(matrix: Array, sent: Array) -> float:
    exact = matrix.astype(float)
    return 1 - np.sum((exact - sent) ** 2) / np.sum(exact**2) if matrix.any() else 1.0


@pytest.mark.parametrize("size", [1e-2, 1, 1e3])
@pytest.mark.parametrize("bits", [0.05, 0.4])
@pytest.mark.parametrize("shape", [(400, 400), (200, 1000), (1000, 200)])
def test_factors_carry_nearly_as_much_as_the_svd(shape: Any, bits: float, size: float) -> None:
    matrix = change(*shape) * np.float32(size)
    sent, nbytes = round_trip(matrix, bits)
    squares = np.linalg.svd(matrix, compute_uv=False) ** 2
    [rank] = factors.FactorEncoder([Block(0, *shape)]).ranks_for(bits)
    best = squares[:rank].sum() / squares.sum()
    assert carried(matrix, sent) > 0.8 * best
    assert 8 * nbytes / matrix.size < 1.7 * bits


def few_rows(count: int) -> Array:
    table = np.zeros((2000, 256), np.float32)
    table[:: 2000 // count][:count] = STEP * stream(0, "rows").normal(size=(count, 256))
    return table


@pytest.mark.parametrize("rows", [1, 5, 40])
def test_rows_that_have_not_changed_stay_and_cost_little(rows: int) -> None:
    table = few_rows(rows)
    sender = Sender([table.shape])
    sender.encode(change(*table.shape), 1)  # finds no weight that has stayed 0
    in_bits = sender.encode(table, 1, RESOLUTION)
    assert in_bits is not None
    error = np.linalg.norm(table.ravel() - RESOLUTION * expand(in_bits.vector, table.size))
    left = table.copy()
    nbytes = 0
    while np.linalg.norm(left) > error:
        sent, size = round_trip(left, 0.12)
        assert not sent[~table.any(1)].any()
        left -= sent
        nbytes += size
    assert nbytes < in_bits.payload.size / 4


ODD = {
    "zeros": np.zeros((5, 7)),
    "one value": np.ones((1, 1)),
    "a bias": change(1, 300),
    "a column": change(300, 1),
    "all equal": np.full((200, 200), STEP),
    "one outlier": change(200, 200) + 100 * (np.arange(40000) == 77).reshape(200, 200),
    "rows of any size": change(200, 200) * np.geomspace(1e-6, 1e3, 200)[:, None],
}


@pytest.mark.parametrize("name", ODD)
def test_an_odd_matrix_gets_closer(name: str) -> None:
    matrix = ODD[name].astype(np.float32)
    assert carried(matrix, round_trip(matrix, 0.1)[0]) > 0.6


@pytest.mark.parametrize(("kept", "layers"), [(1.0, IN_FACTORS), (0.5, 2)])
def test_a_pruned_matrix_is_left_to_a_code_with_zeros(kept: float, layers: int) -> None:
    matrix = change(200, 200) * (stream(0, "mask").random((200, 200)) < kept)
    coded = Sender([matrix.shape]).encode(matrix, 0.1, RESOLUTION)
    assert coded is not None
    assert coded.layers == layers
    assert not expand(coded.vector, matrix.size)[matrix.ravel() == 0].any()


def payload_of(rank: int, scale: float, integers: Array) -> Array:
    head = np.array([rank], "<u2").tobytes() + np.array([scale], "<f4").tobytes()
    return np.frombuffer(head + zlib.compress(integers.astype(np.int8).tobytes())[2:-4], np.uint8)


@given(st.integers(1, 30), st.integers(1, 128), st.floats(0, 1e6, width=32), st.integers(0, 99))
def test_every_accepted_product_is_that_of_exact_integers(
    rank: int, largest: int, scale: float, seed: int
) -> None:
    """So it is the same with any BLAS."""
    integers = stream(seed, "factors").integers(-largest, largest, rank * (1 + 30 + 50))
    weights, left, right = np.split(integers, [rank, 31 * rank])
    product = (left.reshape(rank, 30).T * weights) @ right.reshape(rank, 50)
    with suppress(ProtocolError):
        vector = factors.decode(payload_of(rank, scale, integers), [Block(0, 30, 50)])
        expected = np.rint(product.astype(np.float32) * np.float32(scale)).ravel()
        assert np.array_equal(product.astype(np.float32), product)
        assert np.array_equal(in_store(vector, 1500), expected)
        assert np.abs(expected).max() <= vector.largest
        return
    assert rank * largest**3 >= factors.EXACT


@given(ANY_SHAPES.filter(lambda shapes: sum(map(math.prod, shapes))), st.data())
def test_sums_samples_and_parts_agree(shapes: list[tuple[int, ...]], data: st.DataObject) -> None:
    blocks = Tensors(shapes).blocks
    size = sum(each.size for each in blocks)
    one, other = (
        encode(factors.FactorEncoder(blocks), change(1, size, seed), bits)[1]
        for seed, bits in enumerate((1.0, 4.0))
    )
    values = expand(one, size)
    others = expand(other, size)
    positions = np.arange(data.draw(st.integers(0, size - 1)), size, data.draw(st.integers(1, 50)))
    np.testing.assert_allclose(one.at(positions), values[positions], atol=1)
    bench = Bench(np.zeros(size, np.float32))
    bench.apply(Term(one, 1, 2 * UNIT), Term(other, 0.3, -UNIT))
    np.testing.assert_allclose(bench.parameters() / UNIT, 2 * values - others, atol=2)
    bench.apply(Term(other, -0.3))
    assert np.array_equal(bench.integers(), values)


def test_an_encoder_finds_a_change_that_its_earlier_directions_hide() -> None:
    encoder = factors.FactorEncoder([Block(0, 200, 200)])
    for columns in slice(0, 100), slice(100, 200):
        matrix = np.zeros((200, 200), np.float32)
        matrix[:, columns] = change(200, 3) @ change(3, 100) / STEP
        left = matrix.copy()
        for _ in range(4):
            left -= round_trip(left, 0.1, encoder)[0]
        assert np.linalg.norm(left) < 0.2 * np.linalg.norm(matrix)


@examples(300)
@given(st.data())
def test_a_damaged_payload_is_refused_or_finite(data: st.DataObject) -> None:
    blocks = Tensors([(20, 30), (30,)]).blocks
    encoded = encode(factors.FactorEncoder(blocks), change(1, 630), 1.0)
    damaged = bytearray(encoded[0][: data.draw(st.integers(0, 2 * encoded[0].size))])
    for at, byte in data.draw(st.lists(st.tuples(st.integers(0, 40), st.integers(0, 255)))):
        damaged[at : at + 1] = [byte]
    with suppress(ProtocolError):
        vector = factors.decode(np.frombuffer(bytes(damaged), np.uint8), blocks)
        assert np.abs(in_store(vector, 630)).max() <= vector.largest < 2**62
