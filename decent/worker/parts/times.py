"""Estimate how long a worker's step takes on a part of any size.

A step takes `slowdown × base[size]`. The base of a size is learned from its first steps. After
that, its steps show how the machine's speed changes, and so update the times of all sizes. A line
through the bases predicts sizes that were never tried.
"""

import math
from collections import deque
from collections.abc import Collection
from statistics import median_low
from typing import NamedTuple

from decent.worker.parts.positions import BEHIND_S, SLACK_S
from decent.worker.wire.messages import StepCost

LEARNED = 24
"""steps from which the base of a size is learned"""
RECENT = 96
"""steps from which the slowdown is estimated"""
CHANGED = 6
"""If so many steps in a row are unusual, earlier ones are forgotten."""
PAUSE = 2.5
"""A step that takes so many times as long as usual has included other work, such as a test."""
VARYING = 0.7
"""the share of a step's time that is taken to grow with its size, until two sizes are timed"""
NOISE = 0.1
"""the relative spread of times that is assumed until several are known"""


class MeanTime(NamedTuple):
    """The mean of so `many` values, and their spread relative to it."""

    value: float
    spread: float
    many: int

    @classmethod
    def without_pauses(cls, values: Collection[float]) -> MeanTime:
        limit = PAUSE * median_low(values)
        usual = [each for each in values if each <= limit]
        mean = sum(usual) / len(usual)
        squares = sum([(each / mean - 1) ** 2 for each in usual])
        return cls(mean, math.sqrt((NOISE**2 + squares) / len(usual)), len(usual))

    @property
    def error(self) -> float:
        """The relative standard error."""
        return self.spread / math.sqrt(self.many)


class StepTimes:
    """The times of one worker's steps. A step has so many `items`, and its first had `first`."""

    def __init__(self, items: int, first: int) -> None:
        self.bases: dict[int, MeanTime] = {}
        self.slowdown = MeanTime(1.0, NOISE, 1)
        self.new_s = 0.0
        """the extra time of the first step of the latest new size"""
        self.paused_s = 0.0
        """the time of all pauses"""
        self._items = items
        self._learning: dict[int, list[float]] = {first: []}
        self._newest = 0, 0.0  # a size, and the time of its first step
        self._recent: deque[float] = deque(maxlen=RECENT)
        self._unusual = 0  # steps in a row
        self._latest_size = first
        self._has_paused = False  # in the latest step
        self._part = 0  # the size of the latest part that has a base
        self._long_pauses_s = 0.0
        self._longest_s = 0.0
        self._steps = 0

    @property
    def sizes(self) -> tuple[int, ...]:
        """The sizes that the worker has had."""
        return tuple(self._learning)

    def usual_s(self, size: int) -> float:
        """Return the present time of a step of this size; 0 if it was not timed."""
        return self.bases[size].value * self.slowdown.value if size in self.bases else 0.0

    def add(self, size: int, took_s: float, is_part: bool) -> bool:
        """Record a step. Return whether the estimates have changed.

        It `is_part` if the worker has trained on its usual part.
        """
        self._steps += 1
        self._latest_size = size
        if size not in self._learning:
            self._learning[size] = []
            self._newest = size, took_s
            return True
        self._count_pause(took_s, self.usual_s(size))
        learning = self._learning[size]
        if is_part and learning:
            self._part = size
        if len(learning) == LEARNED:
            return self._follow_speed(took_s / self.bases[size].value)
        learning.append(took_s / self.slowdown.value)
        self.bases[size] = MeanTime.without_pauses(learning)
        if size == self._newest[0]:
            self.new_s = max(0.0, self._newest[1] - self.usual_s(size))
        if len(learning) == LEARNED:
            self._recent.extend(
                each * self.slowdown.value / self.bases[size].value for each in learning
            )
            self.slowdown = MeanTime.without_pauses(self._recent)
        return True

    def add_untimed(self, size: int, took_s: float) -> None:
        """Count the pause in a step whose time may partly be that of the step before."""
        larger = max(size, self._latest_size)
        self._latest_size = size
        if self._part:
            in_proportion_s = self.usual_s(self._part) * larger / self._part
            self._count_pause(took_s, self.usual_s(larger) or in_proportion_s)

    def forget_times(self) -> None:
        """Learn the times of all sizes again. The pauses and the cost of a new size stay."""
        self._learning = {size: [] for size in self._learning}
        self.bases.clear()
        self._recent.clear()
        self._newest = 0, 0.0
        self._unusual = 0
        self._part = 0

    def _count_pause(self, took_s: float, usual_s: float) -> None:
        follows_pause = self._has_paused  # then the machine has more likely become slower
        self._has_paused = took_s > PAUSE * usual_s > 0
        if self._has_paused and not follows_pause:
            pause_s = took_s - usual_s
            self.paused_s += pause_s
            if pause_s > SLACK_S:  # others wait neither for shorter ones, nor beyond BEHIND_S
                pause_s = min(pause_s, BEHIND_S)
                self._long_pauses_s += pause_s
                self._longest_s = max(self._longest_s, pause_s)

    def _follow_speed(self, slowdown: float) -> bool:
        self._recent.append(slowdown)
        is_unusual = abs(math.log(slowdown / self.slowdown.value)) > 1.5 * self.slowdown.spread
        self._unusual = self._unusual + 1 if is_unusual else 0
        if self._unusual == CHANGED:
            self._unusual = 0
            self._recent = deque([*self._recent][-CHANGED:], maxlen=RECENT)
        elif self._unusual or self._steps % 8:
            return False
        self.slowdown = MeanTime.without_pauses(self._recent)
        return True

    @property
    def of_part(self) -> MeanTime | None:
        """The present time of a step on the latest part; None until that was timed."""
        if not self._part:
            return None
        is_learned = len(self._learning[self._part]) == LEARNED
        _, spread, many = self.slowdown if is_learned else self.bases[self._part]
        return MeanTime(self.usual_s(self._part), spread, many)

    def pace(self) -> StepCost | None:
        """Return a line through the time of the latest part; None until that was timed."""
        part = self.of_part
        if part is None:
            return None
        varying = self._varying_share(part.spread)
        times_s = (
            part.value * (1 - varying),
            part.value * varying * self._items / self._part,
            self.new_s,
            (self._long_pauses_s - self._longest_s) / self._steps,  # one pause is no habit
        )
        fixed, per_batch, new, pause = (round(1e6 * each) for each in times_s)
        return StepCost(fixed, per_batch, new, pause, round(1e3 * part.error))

    def undivided_share(self) -> float | None:
        """Return the share of a part's time that it would save if time were proportional to size.

        None until another size was timed too.
        """
        part = self.of_part
        if part is None or len(self.bases) < 2 or self._part == self._items:
            return None
        return (1 - self._varying_share(part.spread)) * (1 - self._part / self._items)

    def _varying_share(self, spread: float) -> float:
        """Fit the share of a part's time that grows with its size."""
        part = self.bases[self._part]
        products = VARYING
        squares = 1.0
        for size, base in self.bases.items():
            larger = size / self._part - 1
            longer = base.value / part.value
            variance = (longer * spread) ** 2 * (1 / base.many + 1 / part.many)
            products += larger * (longer - 1) / variance
            squares += larger**2 / variance
        return min(1.0, max(0.0, products / squares))
