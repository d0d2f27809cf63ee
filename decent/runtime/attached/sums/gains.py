"""Tell from what a variable gains on each batch whether it is a sum over samples.

A count shows itself by whole numbers that vary, and that come from a tensor or an array. Any other
gain is compared with the numbers that its step has left, on batches of two sizes:
`loss.item() * len(x)` keeps its ratio to the loss times the size, and `loss.item()` to the loss.
"""

from __future__ import annotations

import math
from collections import deque
from enum import Enum, auto
from typing import Any, NamedTuple

PATIENCE = 4
"""batches after which gains that nothing explains are judged"""
STEADY = 16
"""A variable that has gained the same on so many batches counts steps."""


class Kind(Enum):
    """What a variable adds up."""

    UNKNOWN = auto()
    SAMPLES = auto()
    OTHER = auto()
    """nothing that depends on the size of a batch, such as means, steps or seconds"""
    UNCLEAR = auto()


class Scalar(NamedTuple):
    """A number of one step. `is_sum` tells whether it is a sum over samples; None if unknown."""

    value: float
    is_sum: bool | None


class Batch(NamedTuple):
    """The `size` of a part, the `seconds` that its step took, and the `scalars` that it left.

    `read` has the numbers that the script has taken from tensors; None if nobody has listened.
    """

    size: int
    seconds: float
    scalars: dict[Any, Scalar]
    read: set[float] | None


class Gains:
    """The latest gains of one variable, from the first that was not 0."""

    def __init__(self) -> None:
        self.kind = Kind.UNKNOWN
        self._is_from_array: bool | None = None
        self._gains = deque[tuple[float, Batch]](maxlen=STEADY)

    @property
    def has_grown(self) -> bool:
        return bool(self._gains)

    @property
    def needs_other_size(self) -> bool:
        """True if only batches of one size have given it fractions."""
        has_one_size = len({batch.size for _, batch in self._gains}) == 1
        return self.kind is Kind.UNKNOWN and has_one_size and self._gains[-1][0] % 1 != 0

    @property
    def needs_read_numbers(self) -> bool:
        """True if it may be a count, and it is not known where its numbers come from."""
        may_count = any(gain > 1 and gain % 1 == 0 for gain, _ in self._gains)
        return may_count and self.kind is Kind.UNKNOWN and self._is_from_array is None

    @property
    def follows_loss(self) -> bool:
        """True if the latest two batches have each added the same multiple of a loss."""
        ratios = self._ratios(*self._gains[-2]) if len(self._gains) > 1 else []
        return any(is_sum is not None and _is_close(ratio, 1) for ratio, is_sum in ratios)

    def add(self, gain: float, batch: Batch, is_integer: bool, is_array: bool) -> None:
        """Note the `gain` on a `batch`, and decide the kind if it shows that."""
        if not (math.isfinite(gain) and (gain or self._gains)):
            return
        other = next((each for each in reversed(self._gains) if each[1].size != batch.size), None)
        self._gains.append((gain, batch))
        if is_array or (gain and batch.read is not None):
            self._is_from_array = is_array or gain in (batch.read or ())
        gains = [each for each, _ in self._gains]
        ratios = self._ratios(*other) if other and not _is_close(gain, other[0]) else []
        followed = [is_sum for ratio, is_sum in ratios if _is_close(ratio, 1)]
        if other and any(_is_close(ratio, batch.size / other[1].size) for ratio, _ in ratios):
            self.kind = Kind.SAMPLES
        elif {*followed} - {None}:
            self.kind = Kind.SAMPLES if any(followed) else Kind.OTHER
        elif is_integer or all(g % 1 == 0 and g <= each.size for g, each in self._gains):
            recent = gains[-3:]
            varies = min(recent) > 0 and recent != sorted(recent)  # a step's number only rises
            if varies and self._is_from_array is not None:
                self.kind = Kind.SAMPLES if self._is_from_array else Kind.UNCLEAR
            elif gain < 0 or (gain and gains.count(gain) == STEADY):
                self.kind = Kind.OTHER
        elif len(gains) >= PATIENCE and (other or 0 in gains):
            self.kind = Kind.UNCLEAR if self._may_sum_samples() else Kind.OTHER

    def _ratios(self, first: float, earlier: Batch) -> list[tuple[float, bool | None]]:
        """Return the latest gain divided by the `first`, each in units of a scalar of its batch."""
        second, later = self._gains[-1]
        return [
            (second * earlier.scalars[name].value / (first * now.value), now.is_sum)
            for name, now in later.scalars.items()
            if name in earlier.scalars and first * now.value
        ]

    def _may_sum_samples(self) -> bool:
        first, *later = (gain / batch.size for gain, batch in self._gains)
        keeps_growing = all(first * each > first**2 / 4 > 0 for each in later)
        is_time = all(0 < gain < 2 * batch.seconds for gain, batch in [*self._gains][1:])
        is_accuracy = all(_is_close(g * b.size, round(g * b.size)) for g, b in self._gains)
        is_constant = all(_is_close(gain, self._gains[0][0]) for gain, _ in self._gains)
        return keeps_growing and not (is_time or is_accuracy or is_constant)


def _is_close(first: float, second: float) -> bool:
    return abs(first - second) <= 1e-4 * min(abs(second), 100)
