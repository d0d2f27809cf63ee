"""The code for slow links: two thin factors for each weight matrix.

The change of a matrix over a few steps is close to a low rank (Vogels, Karimireddy & Jaggi,
"PowerSGD", NeurIPS 2019). A *block* is the part of a tensor that lies in one piece of the model.
Its values become

    round(s · Lᵀ·diag(w)·R)

L, R and w are small integers. All sums of their products stay below 2²⁴, so float32 is exact in any
order of summation, and both ends of an edge get the same result on any processor.

The payload has the rank of each block (uint16), their scales s (float32), and then w, L and R of
each block as int8, compressed with deflate.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from decent.errors import ProtocolError
from decent.worker.codecs import RAW_DEFLATE
from decent.worker.codes.dense import MOST_ZEROS
from decent.worker.gossip.blocks import Block
from decent.worker.slots import Array

MOST_RANK = 256
EXACT = 2**24
"""float32 has all integers up to this one"""
LARGEST_INTEGER = 2.0**60
STEP = 1.4
"""of the grid for a block's weakest component, relative to its root mean square"""
MOST_WEIGHT = 16
"""Stronger components get a grid that is up to so many times finer."""
VALUE_BITS = 2.9
"""about what a value of a factor then takes"""
LEAST_START = 16
"""rows among which zeros are counted"""
SLAB = 1 << 17
"""values of a product that are computed at once, so that they stay in the cache"""


class Factors(NamedTuple):
    """The code of one block: `left` is [rank, rows] and `right` is [rank, columns]."""

    scale: float
    weights: Array
    left: Array
    right: Array

    def bounds(self) -> Array:
        """Return the largest product that each component can add to a value."""
        left, right = (np.abs(each.astype(np.int16)).max(1) for each in (self.left, self.right))
        return np.abs(self.weights.astype(np.int64)) * left * right  # type: ignore[no-any-return]


@dataclass(frozen=True, eq=False)
class FactorVector:
    """A vector of `size` integers that is `multiple` times the products of its blocks' factors."""

    size: int
    parts: Sequence[tuple[Block, Factors]]
    bound: float
    """of the products' magnitudes"""
    multiple: float = 1.0

    @property
    def largest(self) -> int:
        """A bound of the integers' magnitudes."""
        return math.ceil(1.001 * self.bound * self.multiple)

    def scaled(self, factor: float) -> FactorVector:
        """Return this vector times a `factor` from 0 to 2, rounded."""
        return replace(self, multiple=self.multiple * factor)

    def add_to(self, target: Array, factor: float = 1, start: int = 0) -> None:
        """Add `factor` times the values from `start` on to `target`, which must have room."""
        for at, integers in self._slabs(start, start + target.size):
            if factor != 1:
                integers *= np.float32(factor)
            target[at - start :][: integers.size] += integers.astype(target.dtype, copy=False)

    def part(self, start: int, stop: int, factor: float) -> Array:
        """Return the values from `start` to `stop`, times `factor`."""
        values = np.zeros(min(stop, self.size) - start, np.float32)
        self.add_to(values, factor, start)
        return values

    def _slabs(self, start: int, stop: int) -> Iterator[tuple[int, Array]]:
        """Yield the integers from `start` to `stop` as floats, each array with its position."""
        for block, factors in self.parts if self.multiple else ():
            first = max(0, (start - block.start) // block.columns)
            end = min(block.rows, -((block.start - stop) // block.columns))
            if first >= end:
                continue
            right = factors.right * factors.weights[:, None].astype(np.float32)
            step = max(1, SLAB // block.columns)
            for row in range(first, end, step):
                left = factors.left[:, row : min(end, row + step)].astype(np.float32)
                integers = (left.T @ right).ravel()
                integers *= np.float32(factors.scale * self.multiple)
                np.rint(integers, out=integers)
                at = block.start + row * block.columns
                yield max(at, start), integers[max(0, start - at) : stop - at]


def rank_for(block: Block, bits: float) -> int:
    """Return the rank with which a block takes about so many `bits` for each value."""
    rank = round(bits * block.size / (VALUE_BITS * (block.rows + block.columns)))
    return max(1, min(rank, block.rows, block.columns, MOST_RANK))


def encode(
    values: Array, blocks: Sequence[Block], bits: float, unit: float
) -> tuple[Array, float] | None:
    """Encode the finite float32 `values` of a piece, in multiples of `unit`.

    Return the payload, and by how much subtracting it lowers their squared norm. Return None for a
    pruned matrix, whose zeros would not stay.
    """
    ranks = np.zeros(len(blocks), "<u2")
    scales = np.zeros(len(blocks), "<f4")
    deflate = zlib.compressobj(1, wbits=RAW_DEFLATE, strategy=zlib.Z_RLE)
    data = []
    removed = 0.0
    for number, block in enumerate(blocks):
        matrix = values[block.start :][: block.size].reshape(block.rows, block.columns)
        rank = rank_for(block, bits)
        norms = np.einsum("ij,ij->i", matrix, matrix)
        largest = np.argsort(-norms, kind="stable")[: max(rank, LEAST_START)]
        rows = matrix[largest[norms[largest] > block.columns * unit**2]]
        if not len(rows):
            continue
        if 2 * block.size > values.size and _is_pruned(rows, unit):
            return None
        factors, gain = _factorize(matrix, rows[:rank])
        removed += gain
        ranks[number] = len(factors.weights)
        scales[number] = factors.scale / unit
        data += [deflate.compress(each.tobytes()) for each in factors[1:] if len(factors.weights)]
    payload = b"".join([ranks.tobytes(), scales.tobytes(), *data, deflate.flush()])
    return np.frombuffer(payload, np.uint8), removed


def _is_pruned(rows: Array, unit: float) -> bool:
    """Return whether many values have not changed, apart from whole columns."""
    is_zero = np.abs(rows) < unit
    return bool(np.mean(is_zero & ~is_zero.all(0)) > MOST_ZEROS)


def _factorize(matrix: Array, rows: Array) -> tuple[Factors, float]:
    """Approximate `matrix` by subspace iteration from some of its `rows`.

    Return the factors, and by how much subtracting their product lowers its squared norm.
    """
    left, _ = _principal(_principal(rows)[0] @ matrix.T)
    right, sizes = _principal(left @ matrix)
    exact = right @ matrix.T
    weights = np.ceil(MOST_WEIGHT * sizes[-1] / sizes - 1e-6).clip(1)
    steps = STEP * weights / MOST_WEIGHT * sizes / math.sqrt(exact.shape[1])
    steps = np.maximum(steps, np.abs(exact).max(1) / 127)
    left = np.rint(exact / steps[:, None].astype(np.float32))

    # The right factor is fitted to the rounded left one, so it makes up for most of that error.
    projected = left @ matrix
    gram = (left @ left.T).astype(np.float64)
    inverse = np.linalg.inv(gram + np.diag(1e-4 * gram.diagonal() + 1e-4))
    fitted = inverse.astype(np.float32) @ projected
    fitted /= weights[:, None].astype(np.float32)
    spreads = np.linalg.norm(fitted, axis=1) * weights / math.sqrt(fitted.shape[1])
    scale = STEP * float(np.median(spreads)) / MOST_WEIGHT
    scale = max(scale, float(np.abs(fitted).max()) / 127, 1e-30)
    right = np.rint(fitted / np.float32(scale))

    factors = Factors(scale, *(each.astype(np.int8) for each in (weights, left, right)))
    rank = int(np.searchsorted(np.cumsum(factors.bounds()), EXACT))
    right = right[:rank] * (scale * weights[:rank, None]).astype(np.float32)
    gain = 2 * np.vdot(right, projected[:rank]) - np.vdot(right @ right.T, gram[:rank, :rank])
    return Factors(scale, *(each[:rank] for each in factors[1:])), float(gain)


def _principal(rows: Array) -> tuple[Array, Array]:
    """Return orthonormal rows for the principal directions of `rows`, and their singular values."""
    size = float(np.abs(rows).max())
    rows = rows / np.float32(size)
    squares, directions = np.linalg.eigh((rows @ rows.T).astype(np.float64))
    kept = np.flatnonzero(squares > 1e-6 * squares[-1])[::-1]
    roots = np.sqrt(squares[kept])
    return (directions[:, kept] / roots).T.astype(np.float32) @ rows, size * roots


def decode(payload: Array, blocks: Sequence[Block]) -> FactorVector:
    """Decode the factors of a piece with these `blocks`. Raises ProtocolError if malformed."""
    count = len(blocks)
    if not 0 < 6 * count <= payload.size:
        raise ProtocolError("malformed exchange: its factors do not fit the model")
    ranks = payload[: 2 * count].view("<u2").tolist()
    scales = payload[2 * count : 6 * count].view("<f4").tolist()
    if any(k > min(b.rows, b.columns, MOST_RANK) for k, b in zip(ranks, blocks, strict=True)):
        raise ProtocolError("malformed exchange: a rank is too high")
    sizes = [k * (1 + b.rows + b.columns) for k, b in zip(ranks, blocks, strict=True)]
    integers = np.split(_inflate(payload[6 * count :], sum(sizes)), np.cumsum(sizes))
    parts = []
    bound = 0.0
    for block, rank, scale, own in zip(blocks, ranks, scales, integers, strict=False):
        if not rank:
            continue
        weights, left, right = np.split(own, [rank, rank * (1 + block.rows)])
        factors = Factors(scale, weights, left.reshape(rank, -1), right.reshape(rank, -1))
        largest = int(factors.bounds().sum())
        if largest >= EXACT or not 0 <= scale * max(1, largest) < LARGEST_INTEGER:
            raise ProtocolError("malformed exchange: a factor is too large")
        bound = max(bound, scale * largest)
        parts.append((block, factors))
    return FactorVector(blocks[-1].start + blocks[-1].size, parts, bound)


def _inflate(compressed: Array, size: int) -> Array:
    inflate = zlib.decompressobj(RAW_DEFLATE)
    try:
        data = inflate.decompress(compressed.tobytes(), size + 1)
    except zlib.error as error:
        raise ProtocolError(f"malformed exchange: its factors are unreadable: {error}") from None
    if len(data) != size or not inflate.eof:
        raise ProtocolError("malformed exchange: its factors do not fit their ranks")
    return np.frombuffer(data, np.int8)
