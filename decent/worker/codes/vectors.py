"""What a message decodes to: a vector of integers, which all processors compute alike.

`largest` bounds the magnitudes of a vector's integers, and `at` returns some of them as floats.
Only `decent.store` computes all of them.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from decent.worker.codes.tensors import Block
from decent.worker.instrument import Array
from decent.worker.wire.messages import GROUP, Layers

UNIT = 2.0**-28
"""The resolution of a model in integers. It is that of float32 for a value of 0.05."""
LARGEST = 2.0**33
"""The largest magnitude of a parameter."""


class DenseVector(NamedTuple):
    """A scale for each group of values, and one or two `bits` for each value (see `dense`)."""

    bits: int
    scales: Array
    codes: Array
    made_by: int = 0
    """The number of the job that encoded it here. The store may still have its codes."""

    @property
    def largest(self) -> int:
        return self.bits * int(self.scales.max())  # a faulty peer may set both bits

    def at(self, positions: Array) -> Array:
        groups = positions // GROUP
        bits = groups * self.bits
        codes = self.codes[(bits // 32 - groups) * GROUP + positions] >> (bits & 31)
        signs = 1.0 - 2 * (codes & 1) - (codes >> 1 & self.bits - 1)
        values: Array = signs * self.scales[groups]
        return values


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


class FactorVector(NamedTuple):
    """The rounded products of the `factors` of some `blocks`. No product exceeds `bound`."""

    blocks: Sequence[Block]
    factors: Sequence[Factors]
    bound: float

    @property
    def largest(self) -> int:
        return math.ceil(1.001 * self.bound) + 1

    def at(self, positions: Array) -> Array:
        """Return the products at ascending `positions`, without their rounding."""
        values = []
        parts = np.split(positions, np.searchsorted(positions, [b.start for b in self.blocks[1:]]))
        for block, part, factors in zip(self.blocks, parts, self.factors, strict=True):
            scale, weights, left, right = factors
            rows, columns = np.divmod(part - block.start, block.columns)
            products = left.take(rows, 1).astype(np.int16) * right.take(columns, 1)
            values.append(scale * (weights.astype(np.float32) @ products).astype(np.float64))
        return np.concatenate(values)


class SparseVector(NamedTuple):
    """A vector that has the `integers` at ascending `positions`, and zeros elsewhere."""

    positions: Array
    integers: Array

    @classmethod
    def zeros(cls) -> SparseVector:
        return cls(np.zeros(0, np.int64), np.zeros(0, np.int64))

    @property
    def largest(self) -> int:
        return int(np.abs(self.integers).max(initial=0))

    def at(self, positions: Array) -> Array:
        if not self.positions.size:
            return np.zeros(positions.size)
        places = np.searchsorted(self.positions, positions).clip(max=self.positions.size - 1)
        return np.where(self.positions[places] == positions, self.integers[places], 0.0)


type Vector = DenseVector | FactorVector | SparseVector


class Coded(NamedTuple):
    """A `vector` as it is sent. `layers` names its code (see `wire.messages.Content`)."""

    layers: Layers | int
    payload: Array
    vector: Vector
    removed: float = 0.0
    """By so much the squared norm of the changes falls when the vector is subtracted."""


def sample_stride(size: int, count: int) -> int:
    """Return the distance between about `count` evenly spread values of so many."""
    return size // count | 1  # odd, so that it does not stay in one column


def sample_positions(size: int, count: int) -> Array:
    return np.arange(0, size, sample_stride(size, count))
