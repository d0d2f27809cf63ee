"""What a code decodes to: a vector of integers, which is either full or sparse."""

from typing import NamedTuple, Protocol

import numpy as np

from decent.worker.costs import RunLoop
from decent.worker.instrument import FullUpdate
from decent.worker.slots import Array
from decent.worker.wire.messages import Layers


class FullVector(FullUpdate, Protocol):
    """A vector with an integer at each position. All processors must compute the same ones."""

    @property
    def largest(self) -> int:
        """A bound of the integers' magnitudes."""

    def scaled(self, factor: float) -> FullVector:
        """Return this vector times a `factor` from 0 to 2, rounded."""

    def add_to(self, target: Array, factor: float = 1, run: RunLoop = ...) -> None:
        """Add `factor` times this vector to `target`. Integers must have room for the sum."""

    def sample(self, start: int, stride: int, factor: float) -> Array:
        """Return every `stride`-th value from `start` on, times `factor`."""


class SparseVector(NamedTuple):
    """A vector that has the `integers` at ascending `positions`, and zeros elsewhere."""

    positions: Array
    integers: Array

    def scaled(self, factor: float) -> SparseVector:
        return SparseVector(self.positions, np.rint(self.integers * factor).astype(np.int64))

    def add_to(self, target: Array, factor: float) -> None:
        target[self.positions] += self.integers * factor


type Vector = FullVector | SparseVector


class Coded[V: Vector](NamedTuple):
    """A `vector` as it is sent. `layers` names its code (see `wire.messages.Content`)."""

    layers: Layers | int
    payload: Array
    vector: V
    left: float = 0.0
    """the share of the squared norm that the code has left out, if that was computed"""
