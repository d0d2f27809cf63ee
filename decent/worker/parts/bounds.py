"""Turn the sizes of the workers' parts into indices of a batch."""

import math
from typing import NamedTuple

GOLDEN = (math.sqrt(5) - 1) / 2
"""Its multiples fill the interval from 0 to 1 evenly, so parts are rounded up as often as due."""
FRACTIONS = 8
"""An accumulated batch counts as so many items, because workers can take it in turns."""
EVEN_COSTS = 1.1
"""Parts are even, unless that makes the largest of equal parts so many times larger."""


class PartBounds(NamedTuple):
    """A worker's part of a batch, as fractions from 0 to 1.

    All workers use the same `rounding` to convert the fractions to multiples of `unit`. A part is
    widened to `least` items, even if parts then overlap.
    """

    low: float = 0.0
    high: float = 1.0
    rounding: float = 0.5
    least: int = 1
    unit: int = 1

    @property
    def share(self) -> float:
        return self.high - self.low

    def to_indices(self, count: int) -> slice:
        """Return this part of `count` items. The last part gets what does not fill a unit."""
        units = count // self.unit
        least = math.ceil(self.least / self.unit)
        start, stop = (math.floor(each * units + self.rounding) for each in (self.low, self.high))
        stop = min(units, max(stop, start + least))
        start = max(0, min(start, stop - least))
        return slice(start * self.unit, count if stop == units else stop * self.unit)

    def shrunk(self, count: int) -> PartBounds:
        """Return about three quarters of this part of `count` items, even below `least`.

        Two items stay together if one is too few, as it is for batch norm.
        """
        size = len(range(count)[self.to_indices(count)])
        smaller = 3 * size // 4 // self.unit * self.unit
        return self._replace(high=self.low, least=max(smaller, min(self.least, 2)))


WHOLE = PartBounds()
NOTHING = PartBounds(0.0, 0.0)


class PartSizes(NamedTuple):
    """The sizes that a part of so many `items` can have: at `least` so many, in steps of `unit`.

    A sample, or an accumulated batch, counts as `scale` items.
    """

    items: int = 1
    least: int = 1
    unit: int = 1
    scale: int = 1

    @classmethod
    def of_samples(cls, count: int, least: int, workers: int) -> PartSizes:
        """Return the grid for a batch of `count` samples. Many scripts need an even number."""
        even = 2 * math.ceil(count / workers / 2)
        is_even = not count % 2 and 2 < even <= EVEN_COSTS * math.ceil(count / workers)
        return cls(count, least).in_multiples_of(2 if is_even else 1)

    @classmethod
    def of_batches(cls, count: int) -> PartSizes:
        """Return the grid for a step that accumulates `count` batches."""
        return cls(FRACTIONS * count, FRACTIONS, 1, FRACTIONS)

    def in_multiples_of(self, multiple: int) -> PartSizes:
        """Return a coarser grid, whose unit still divides the items."""
        unit = math.gcd(self.items, math.lcm(self.unit, multiple))
        return PartSizes(self.items, unit * math.ceil(self.least / unit), unit, self.scale)

    def cut(self, start: float, size: float, step: int) -> PartBounds:
        """Return the part with `size` items from `start` on, at `step`."""
        rounding = 0.001 + 0.998 * (step * GOLDEN % 1) if self.scale > 1 else 0.499
        high = min(1.0, (start + size) / self.items)
        return PartBounds(start / self.items, high, rounding, self.least // self.scale, self.unit)
