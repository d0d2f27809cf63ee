"""The code for slow links: two thin factors for each weight matrix.

The change of a matrix over a few steps is close to a low rank (Vogels, Karimireddy & Jaggi,
"PowerSGD", NeurIPS 2019). The values of each block (see `tensors`) become

    round(s · Lᵀ·diag(w)·R)

L, R and w are small integers. All sums of their products stay below 2²⁴, so float32 is exact in any
order of summation, and all workers get the same result on any processor.

The sender finds the factors by one pass of subspace iteration, which goes on from the directions
of its previous message. It follows some more than it sends, because these are the next to be due.

The payload has the rank of each block (uint16), their scales s (float32), and then w, L and R of
each block as int8, compressed with deflate.
"""

import math
import zlib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import numpy as np

from decent.errors import ProtocolError
from decent.worker.codes.codecs import RAW_DEFLATE
from decent.worker.codes.dense import MOST_ZEROS, loops
from decent.worker.codes.tensors import Block
from decent.worker.costs import RunLoop, run_here
from decent.worker.slots import Array

MOST_RANK = 256
EXACT = 2**24
"""float32 has all integers up to this one"""
LARGEST_INTEGER = 2.0**60
STEP = 1.4
"""of the grid for a block's weakest component, relative to its root mean square"""
MOST_WEIGHT = 16
"""Stronger components get a grid that is up to so many times finer."""
VALUE_BITS = 2.0, 4.0
"""bounds of what a value of a factor then takes. Zeros take less, but as much processor time"""
SAMPLED_ROWS = 16
"""rows among which zeros are counted"""
SPARE = 2
"""the fewest directions that a sender follows beyond those that it sends"""
NO_INTEGERS, NO_FLOATS = np.zeros(0, np.int32), np.zeros(0, np.float32)


kernels = partial(loops, "factor_kernels")


class Factors(NamedTuple):
    """The code of one block: `left` is [rank, rows] and `right` is [rank, columns]."""

    scale: float
    weights: Array
    left: Array
    right: Array

    @classmethod
    def zeros(cls, block: Block) -> Factors:
        shapes = 0, (0, block.rows), (0, block.columns)
        return cls(0.0, *(np.zeros(each, np.int8) for each in shapes))

    def bounds(self) -> Array:
        """Return the largest product that each component can add to a value."""
        left, right = (np.abs(each).view(np.uint8).max(1) for each in (self.left, self.right))
        return np.abs(self.weights.astype(np.int64)) * left * right


@dataclass(frozen=True, eq=False)
class FactorVector:
    """A `FullVector` that is `multiple` times the products of its `blocks`' factors."""

    blocks: Sequence[Block]
    factors: Sequence[Factors]
    bound: float
    """of the products' magnitudes"""
    multiple: float = 1.0

    @property
    def largest(self) -> int:
        return math.ceil(1.001 * self.bound * self.multiple) + 1

    def scaled(self, factor: float) -> FactorVector:
        return replace(self, multiple=self.multiple * factor)

    def product(self, block: int, multiple: float, factor: float) -> tuple[object, ...]:
        """Return a block for the compiled loop, with its scales for integers and for floats."""
        scale, *arrays = self.factors[block]
        scale *= self.multiple
        return *arrays, np.float32(scale * multiple), np.float32(scale * factor)

    def add_to(self, target: Array, factor: float = 1, run: RunLoop = run_here) -> None:
        if target.dtype == np.float32:
            add(NO_INTEGERS, target, (self, 0.0, factor), run=run)
        else:
            add(target, NO_FLOATS, (self, factor, 0.0), run=run)

    def values_in(self, start: int, stop: int, factor: float) -> Array:
        values = []
        for number, block in enumerate(self.blocks):
            first = max(0, (start - block.start) // block.columns)
            end = min(block.rows, -((block.start - stop) // block.columns))
            if first < end:
                integers = np.zeros((end - first) * block.columns, np.int64)
                product = self.product(number, 1.0, 0.0)
                kernels().add(first, end, integers, NO_FLOATS, product, _no_product(block))
                at = block.start + first * block.columns
                values.append(integers[max(0, start - at) : stop - at])
        return np.multiply(np.concatenate(values), factor, dtype=np.float32)

    def sample(self, start: int, stride: int, factor: float) -> Array:
        """Return the sample without its rounding to integers."""
        values = []
        for block, (scale, weights, left, right) in zip(self.blocks, self.factors, strict=True):
            first = max(start - block.start, (start - block.start) % stride)
            rows, columns = np.divmod(np.arange(first, block.size, stride), block.columns)
            scales = weights * np.float32(scale * self.multiple * factor)
            values.append(scales @ (left.take(rows, 1).astype(np.int16) * right.take(columns, 1)))
        return np.concatenate(values)


Term = tuple[FactorVector, float, float]
"""a vector, its multiple that integers get, and its factor for floats"""


def add(
    integers: Array, floats: Array, one: Term, other: Term | None = None, run: RunLoop = run_here
) -> None:
    """Add one or two vectors to `integers` and to `floats`, in one pass. Either may be empty."""
    blocks = one[0].blocks
    size = blocks[-1].start + blocks[-1].size
    if {integers.size, floats.size} - {0, size} or (other and other[0].blocks != blocks):
        raise ValueError("vectors of different shapes cannot be combined")
    for number, block in enumerate(blocks):
        span = slice(block.start, block.start + block.size)
        first = one[0].product(number, *one[1:])
        second = other[0].product(number, *other[1:]) if other else _no_product(block)
        run(_add_to_rows, block.rows, block.columns, integers[span], floats[span], first, second)


def _add_to_rows(
    first: int, end: int, columns: int, integers: Array, floats: Array, *products: object
) -> float:
    span = slice(first * columns, end * columns)
    kernels().add(first, end, integers[span], floats[span], *products)
    return 0.0


def _iterate_on_rows(first: int, end: int, matrix: Array, basis: Array, left: Array) -> Array:
    """Fill in these rows' columns of `left`, and return their term of the right factor."""
    right: Array = kernels().zeros(*basis.shape)
    kernels().iterate(first, end, matrix, basis, left, right)
    return right


def _no_product(block: Block) -> tuple[object, ...]:
    return *Factors.zeros(block)[1:], np.float32(0), np.float32(0)


class FactorEncoder:
    """Encodes one difference after the other, for a piece with these `blocks`."""

    def __init__(self, blocks: Sequence[Block], run: RunLoop = run_here) -> None:
        self.blocks = blocks
        self._run = run
        self._bases = [np.zeros((0, each.columns), np.float32) for each in blocks]
        self._random = np.random.default_rng(0)
        self._value_bits = sum(VALUE_BITS) / 2  # in the latest payload

    def rank_for(self, block: Block, bits: float) -> int:
        """Return the rank with which a block takes about so many `bits` for each value."""
        rank = round(bits * block.size / (self._value_bits * (block.rows + block.columns)))
        return max(1, min(rank, block.rows, block.columns, MOST_RANK))

    def encode(
        self, values: Array, bits: float, unit: float
    ) -> tuple[Array, FactorVector, float] | None:
        """Encode the finite float32 `values` in multiples of `unit`.

        Return the payload, its vector, and about by how much subtracting that lowers their squared
        norm. Return None for a pruned matrix, whose zeros would not stay.
        """
        found = []
        removed = 0.0
        for number, block in enumerate(self.blocks):
            matrix = values[block.start :][: block.size].reshape(block.rows, block.columns)
            rank = self.rank_for(block, bits)
            left, right = self._approximate(number, matrix, rank)
            is_most = 2 * block.size > values.size
            if len(left) and is_most and _is_pruned(matrix, left[0], unit):
                return None
            factors = Factors.zeros(block)
            if len(left) and right[0] @ right[0] > block.columns * unit**2:
                factors, gain = _round_row(right) if block.rows == 1 else _round(left, right, rank)
                removed += gain
            found.append(factors._replace(scale=float(np.float32(factors.scale / unit))))
        payload = _payload_of(found)
        if count := sum(each.left.size + each.right.size for each in found):
            self._value_bits = float(np.clip(8 * payload.size / count, *VALUE_BITS))
        return payload, _vector_of(self.blocks, found), removed

    def _approximate(self, number: int, matrix: Array, rank: int) -> tuple[Array, Array]:
        """Return the orthonormal `left` and orthogonal `right` of a block, the strongest first."""
        rows, columns = matrix.shape
        if rows == 1:
            return np.ones((1, 1), np.float32), matrix
        count = 4 * math.ceil((rank + SPARE) / 4)
        basis = self._bases[number][: count - 1]  # the last is new, so no direction stays hidden
        for _ in range(1 if len(basis) else 2):
            start, left = (kernels().zeros(count, each) for each in (columns, rows))
            start[: len(basis)] = basis
            new = self._random.random((count - len(basis), columns), np.float32)
            start[len(basis) :] = (new - 0.5) / math.sqrt(columns)
            right = self._run(_iterate_on_rows, rows, matrix, start, left)
            whiten, sizes = _principal(left)
            whiten /= sizes[:, None]
            right = whiten @ right
            turn, sizes = _principal(right)
            left, right = turn @ whiten @ left, turn @ right
            basis = right / sizes[:, None]
        self._bases[number] = basis
        return left, right


def _principal(rows: Array) -> tuple[Array, Array]:
    """Return the rotation that makes `rows` orthogonal, and their lengths then, the longest first.

    It leaves out those that are so short that they would consist of rounding errors.
    """
    squares, directions = np.linalg.eigh((rows @ rows.T).astype(np.float64))
    kept = np.flatnonzero(squares > max(1e-30, 1e-6 * squares.max(initial=0)))[::-1]
    return directions.T[kept].astype(np.float32), np.sqrt(squares[kept], dtype=np.float32)


def _is_pruned(matrix: Array, left: Array, unit: float) -> bool:
    """Return whether many values have not changed, apart from whole rows and columns."""
    count = min(len(left), SAMPLED_ROWS)
    is_zero = np.abs(matrix[np.argpartition(np.abs(left), -count)[-count:]]) < unit
    is_zero = is_zero[~is_zero.all(1)]
    return bool(np.count_nonzero(is_zero & ~is_zero.all(0)) > MOST_ZEROS * is_zero.size)


def _round_row(row: Array) -> tuple[Factors, float]:
    """Do as `_round` for a block of one row."""
    scale = max(STEP * math.sqrt(np.vdot(row, row) / row.size), float(np.abs(row).max()) / 127)
    right = np.rint(row / np.float32(scale))
    gain = scale * (2 * float(np.vdot(right, row)) - scale * float(np.vdot(right, right)))
    one = np.ones((1, 1), np.int8)
    return Factors(scale, one[0], one, right.astype(np.int8)), gain


def _round(directions: Array, exact: Array, rank: int) -> tuple[Factors, float]:
    """Round the first `rank` components of directionsᵀ·exact to small integers.

    Return the factors, and by how much subtracting their product lowers the squared norm.
    """
    sizes = np.sqrt(np.einsum("ij,ij->i", exact[:rank], exact[:rank]))
    weights = np.ceil(MOST_WEIGHT * sizes[-1] / sizes - 1e-4).clip(1)
    steps = STEP * weights / MOST_WEIGHT / math.sqrt(directions.shape[1])
    steps = np.maximum(steps, np.abs(directions[:rank]).max(1) / 127)
    left = np.rint(directions[:rank] / steps[:, None])

    # The right factor is fitted to the rounded left one, so it makes up for most of that error.
    projected = left @ directions.T @ exact
    gram = (left @ left.T).astype(np.float64)
    inverse = np.linalg.inv(gram + np.diag(1e-4 * gram.diagonal() + 1e-4))
    fitted = (inverse / weights[:, None]).astype(np.float32) @ projected
    spreads = np.sort(np.sqrt(np.einsum("ij,ij->i", fitted, fitted) / fitted.shape[1]) * weights)
    scale = STEP * float(spreads[len(spreads) // 2]) / MOST_WEIGHT
    scale = max(scale, float(np.abs(fitted).max()) / 127, 1e-30)
    right = np.rint(fitted / np.float32(scale))

    factors = Factors(scale, *(each.astype(np.int8) for each in (weights, left, right)))
    rank = int(np.searchsorted(np.cumsum(factors.bounds()), EXACT))
    right = right[:rank] * (scale * weights[:rank, None])
    gain = 2 * np.vdot(right, projected[:rank]) - np.vdot(right @ right.T, gram[:rank, :rank])
    return Factors(scale, *(each[:rank] for each in factors[1:])), float(gain)


def _payload_of(found: Sequence[Factors]) -> Array:
    ranks = np.array([len(each.weights) for each in found], "<u2")
    scales = np.array([each.scale for each in found], "<f4")
    deflate = zlib.compressobj(1, wbits=RAW_DEFLATE, strategy=zlib.Z_RLE)
    data = deflate.compress(b"".join(array.tobytes() for each in found for array in each[1:]))
    return np.frombuffer(ranks.tobytes() + scales.tobytes() + data + deflate.flush(), np.uint8)


def _vector_of(blocks: Sequence[Block], found: Sequence[Factors]) -> FactorVector:
    """Return the vector of these factors. Raises ProtocolError if it could not be exact."""
    bound = 0.0
    for factors in found:
        largest = int(factors.bounds().sum())
        if largest >= EXACT or not 0 <= factors.scale * max(1, largest) < LARGEST_INTEGER:
            raise ProtocolError("malformed exchange: a factor is too large")
        bound = max(bound, factors.scale * largest)
    return FactorVector(blocks, found, bound)


def decode(payload: Array, blocks: Sequence[Block]) -> FactorVector:
    """Decode the factors of a piece with these `blocks`. Raises ProtocolError if malformed."""
    count = len(blocks)
    if not 0 < 6 * count <= payload.size:
        raise ProtocolError("malformed exchange: its factors do not fit the model")
    ranks = payload[: 2 * count].view("<u2").tolist()
    scales = payload[2 * count : 6 * count].view("<f4").tolist()
    if any(k > min(b.rows, b.columns, MOST_RANK) for k, b in zip(ranks, blocks, strict=True)):
        raise ProtocolError("malformed exchange: a rank is too high")
    size = sum(k * (1 + b.rows + b.columns) for k, b in zip(ranks, blocks, strict=True))
    integers = _inflate(payload[6 * count :], size)
    found = []
    for block, rank, scale in zip(blocks, ranks, scales, strict=True):
        middle = rank * (1 + block.rows)
        end = middle + rank * block.columns
        left = integers[rank:middle].reshape(rank, block.rows)
        right = integers[middle:end].reshape(rank, block.columns)
        found.append(Factors(scale, integers[:rank], left, right))
        integers = integers[end:]
    return _vector_of(blocks, found)


def _inflate(compressed: Array, size: int) -> Array:
    inflate = zlib.decompressobj(RAW_DEFLATE)
    try:
        data = inflate.decompress(compressed.tobytes(), size + 1)
    except zlib.error as error:
        raise ProtocolError(f"malformed exchange: its factors are unreadable: {error}") from None
    if len(data) != size or not inflate.eof:
        raise ProtocolError("malformed exchange: its factors do not fit their ranks")
    return np.frombuffer(data, np.int8)
