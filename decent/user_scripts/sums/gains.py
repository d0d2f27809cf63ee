"""Tell from what a variable gains on each batch whether it is a sum over samples.

A count shows itself by whole numbers that vary, and that come from a tensor or an array. Any other
gain is compared with the numbers that its step has left, on batches of two sizes:
`loss.item() * len(x)` keeps its ratio to the loss times the size, and `loss.item()` to the loss.
"""

import math
from collections import deque
from enum import Enum, auto
from typing import Any, NamedTuple

PATIENCE = 4
"""batches after which gains that nothing explains are judged"""
STEADY = 16
"""A variable that has gained the same on so many batches counts steps."""


class Kind(Enum):
    """The verdict on whether a variable is a sum over samples."""

    UNKNOWN = auto()
    """not decided yet, so the variable is watched further"""
    SAMPLES = auto()
    OTHER = auto()
    """nothing that depends on the size of a batch, such as means, steps or seconds"""
    UNCLEAR = auto()
    """its changes fit no rule, so it is not watched any more"""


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
    begins_pass: bool


class Gains:
    """The latest gains of one variable, from the first that was not 0."""

    def __init__(self) -> None:
        self.kind = Kind.UNKNOWN
        self.needs_other_size = False
        self._is_from_array: bool | None = None
        self._gains = deque[tuple[float, Batch]](maxlen=STEADY)

    @property
    def has_grown(self) -> bool:
        return bool(self._gains)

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

    def add(
        self, before: float, now: float, batch: Batch, is_integer: bool, is_array: bool
    ) -> None:
        """Note the values `before` a `batch` and `now`, and decide the kind if they show it."""
        gain = now - before
        if not math.isfinite(gain) or not now:
            return
        self._gains.append((gain, batch))
        if is_array or (gain and batch.read is not None):
            self._is_from_array = is_array or gain in (batch.read or ())
        if before or batch.begins_pass:  # otherwise the script may just have assigned it
            is_whole = is_integer or all(g % 1 == 0 and g <= b.size for g, b in self._gains)
            judge = self._kind_of_count if is_whole else self._kind_by_growth
            self.needs_other_size = False
            self.kind = self._kind_by_ratio() or judge()

    def _kind_by_ratio(self) -> Kind | None:
        gain, batch = self._gains[-1]
        other = next((each for each in reversed(self._gains) if each[1].size != batch.size), None)
        if other is None or _is_close(gain, other[0]):
            return None
        ratios = self._ratios(*other)
        followed = {is_sum for ratio, is_sum in ratios if _is_close(ratio, 1)}
        if any(followed) or any(_is_close(each, batch.size / other[1].size) for each, _ in ratios):
            return Kind.SAMPLES
        return Kind.OTHER if False in followed else None

    def _kind_of_count(self) -> Kind:
        gains = [gain for gain, _ in self._gains]
        recent = gains[-3:]
        varies = min(recent) > 0 and recent != sorted(recent)  # a step's number only rises
        if varies and self._is_from_array is not None:
            return Kind.SAMPLES if self._is_from_array else Kind.UNCLEAR
        counts_steps = gains[-1] and gains.count(gains[-1]) == STEADY
        return Kind.OTHER if gains[-1] < 0 or counts_steps else Kind.UNKNOWN

    def _kind_by_growth(self) -> Kind:
        if len(self._gains) < PATIENCE:
            return Kind.UNKNOWN
        first, *later = (gain / batch.size for gain, batch in self._gains)
        keeps_growing = all(first * each > first**2 / 4 > 0 for each in later)
        is_time = all(0 < gain < 2 * batch.seconds for gain, batch in [*self._gains][1:])
        self.needs_other_size = len({batch.size for _, batch in self._gains}) == 1
        if self.needs_other_size and keeps_growing:
            return Kind.UNKNOWN
        is_accuracy = all(_is_close(g * b.size, round(g * b.size)) for g, b in self._gains)
        is_constant = all(_is_close(gain, self._gains[0][0]) for gain, _ in self._gains)
        is_explained = is_time or is_accuracy or is_constant
        return Kind.UNCLEAR if keeps_growing and not is_explained else Kind.OTHER

    def _ratios(self, first: float, earlier: Batch) -> list[tuple[float, bool | None]]:
        """Return the latest gain divided by the `first`, each in units of a scalar of its batch."""
        second, later = self._gains[-1]
        return [
            (second * earlier.scalars[name].value / (first * now.value), now.is_sum)
            for name, now in later.scalars.items()
            if name in earlier.scalars and first * now.value
        ]


def _is_close(first: float, second: float) -> bool:
    return abs(first - second) <= 1e-4 * min(abs(second), 100)
