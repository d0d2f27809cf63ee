"""Measure how long a worker would have taken alone, by timing a few steps on whole batches.

Such a *trial* is compared with the parts just before and after it, because a machine's speed
drifts. It is also corrected for the *width* of its batch, which is the number of values in a sample
after padding. A step's time is taken to grow with a power of that width, fitted to the parts.
"""

import math
from collections import defaultdict, deque
from statistics import fmean
from typing import NamedTuple

from decent.worker.parts.times import NOISE, RECENT, StepTimes

FIRST_TRIAL_S = 5.0
RARITY = 16
"""Trial k is made when training has taken RARITY·k² times the time that a trial costs."""
URGENT_TRIALS = 3
"""While there is no estimate, so many are made with k in place of k²."""
QUICK_TRIALS = 6
NEW_SHARE = 0.1
"""So many come sooner, as far as they cost less than this share of a new size."""
MOST_ERROR = 0.05
"""A speed-up with a higher relative standard error is not reported."""
NEIGHBOURS = 2
"""parts on each side of a trial"""
MOST_GROWTH = 1.5
"""A trial whose samples take so many times as long as those of a part has included other work."""
MOST_POWER = 2.0
"""of the width, as for attention"""


class Gain(NamedTuple):
    """The time that a worker has saved since `began_s`. Work that it also does alone saves none."""

    began_s: float
    saved_s: float

    @classmethod
    def at(cls, now_s: float, took_s: float, alone_s: float) -> Gain:
        return cls(now_s - took_s, alone_s - took_s)

    def after_delay(self, delay_s: float) -> Gain:
        return self._replace(saved_s=self.saved_s - delay_s)


class StepTiming(NamedTuple):
    """The time of an undisturbed step on `size` items with this `width`."""

    size: int
    width: int
    took_s: float


class SpeedupTrial(NamedTuple):
    whole: StepTiming
    before: list[StepTiming]
    after: list[StepTiming]


class WidthFit:
    """Fits the power of the width by least squares, to the ratios of consecutive parts."""

    def __init__(self) -> None:
        self._pairs = 0
        self._width_squares = 0.0
        self._time_squares = 0.0
        self._products = 0.0

    def add(self, earlier: StepTiming, later: StepTiming) -> None:
        wider = math.log(later.width / earlier.width)
        longer = math.log(later.took_s / earlier.took_s)
        self._pairs += 1
        self._width_squares += wider**2
        self._time_squares += longer**2
        self._products += wider * longer

    @property
    def power(self) -> float:
        return min(MOST_POWER, max(0.0, self._products / (self._width_squares or 1.0)))

    @property
    def spread(self) -> float:
        """The relative spread of a step's time that neither drift nor width explains."""
        power = self.power
        squares = self._time_squares - 2 * power * self._products + power**2 * self._width_squares
        return math.sqrt((NOISE**2 + squares / 2) / (1 + self._pairs))


class Speedup:
    """Compares the time of a worker's steps since `now_s` with that of whole ones."""

    def __init__(self, times: StepTimes, now_s: float) -> None:
        self.trials = 0
        """whole steps that were made only to time them"""
        self._times = times
        self._began_s = now_s
        self._paused_s = times.paused_s  # before that
        self._whole_s = 0.0  # of all whole steps that were timed
        self._other_steps = 0
        self._parts_s = defaultdict[int, float](float)  # of all that were timed, by size
        self._timed_parts = 0
        self._latest_parts = deque[StepTiming](maxlen=NEIGHBOURS)
        self._trials = deque[SpeedupTrial](maxlen=RECENT)
        self._fit = WidthFit()

    def on_step(self, is_whole: bool, timing: StepTiming | None) -> None:
        """Count a step. It has no `timing` if it was disturbed."""
        if timing and is_whole:
            self._whole_s += timing.took_s
            if self._latest_parts:
                self._trials.append(SpeedupTrial(timing, [*self._latest_parts], []))
                self._latest_parts.clear()
            return
        self._other_steps += 1
        if timing is None:
            return
        self._parts_s[timing.size] += timing.took_s
        self._timed_parts += 1
        if self._latest_parts and self._latest_parts[-1].size == timing.size:
            self._fit.add(self._latest_parts[-1], timing)
        self._latest_parts.append(timing)
        if self._trials and len(self._trials[-1].after) < NEIGHBOURS:
            self._trials[-1].after.append(timing)

    def forget_times(self) -> None:
        """Drop the times of parts and trials, and plan new trials."""
        self._parts_s.clear()
        self._timed_parts = 0
        self._latest_parts.clear()
        self._trials.clear()
        self.trials = 0

    def is_trial_due(self, cost_s: float, now_s: float) -> bool:
        """Return whether to time a whole step, which takes `cost_s` longer than a part."""
        number = self.trials + 1
        if number <= QUICK_TRIALS and 0 < number * cost_s < NEW_SHARE * self._times.new_s:
            return True
        interval_s = (now_s - self._began_s) / number
        if interval_s <= max(FIRST_TRIAL_S, RARITY * cost_s):
            return False
        is_urgent = number <= URGENT_TRIALS and self.estimate(now_s) is None
        return is_urgent or interval_s > RARITY * number * cost_s

    def estimate(self, now_s: float, padding: float = 1.0) -> tuple[float, float] | None:
        """Return the time so far, and the time alone; None if that is not known well enough.

        Whole batches are `padding` times as wide as this worker's parts.
        """
        times_s = sorted(filter(None, map(self._base_of_whole_s, self._trials)))
        if not times_s:
            return None
        ends = len(times_s) // 5  # these may be from a moment at which the speed has changed
        times_s = times_s[ends : len(times_s) - ends]
        base_s = fmean(times_s)
        squares = sum((each / base_s - 1) ** 2 for each in times_s)
        variance = self._fit.spread**2 * (1 + 1 / (2 * NEIGHBOURS))
        error = math.sqrt(max(variance, squares / max(1, len(times_s) - 1)) / len(times_s))
        slowdown = sum(self._slowdown(*each) for each in self._parts_s.items()) / self._timed_parts
        estimated_s = self._other_steps * base_s * slowdown * padding**self._fit.power
        alone_s = estimated_s + self._whole_s + self._times.paused_s - self._paused_s
        if error * estimated_s > MOST_ERROR * alone_s:
            return None
        return now_s - self._began_s, alone_s

    def _slowdown(self, size: int, took_s: float) -> float:
        return took_s / self._times.bases[size].value

    def _base_of_whole_s(self, trial: SpeedupTrial) -> float | None:
        """Return a trial's time without slowdown, at a part's width; None if it is implausible."""
        whole = trial.whole
        parts = [
            (each.size, each.took_s * (whole.width / each.width) ** self._fit.power)
            for each in (*trial.before, *trial.after)
        ]
        if whole.took_s / whole.size > MOST_GROWTH * fmean(took_s / size for size, took_s in parts):
            return None
        return whole.took_s / fmean(self._slowdown(*each) for each in parts)
