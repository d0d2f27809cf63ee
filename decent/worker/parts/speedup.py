"""Measure how long a worker would have taken alone, by timing a few steps on whole batches."""

from __future__ import annotations

import math
from collections import deque
from statistics import fmean
from typing import NamedTuple

from decent.worker.parts.times import RECENT, StepTimes

FIRST_TRIAL_S = 5.0
RARITY = 16
"""Trial k is made when training has taken RARITY·k² times the time that a trial costs."""
QUICK_TRIALS = 6
NEW_SHARE = 0.1
"""So many come sooner, as far as they cost less than this share of a new size."""
MOST_ERROR = 0.05
"""A speed-up with a higher relative standard error is not reported."""


class Gain(NamedTuple):
    """The time that a worker has saved since `began_s`. Work that it also does alone saves none."""

    began_s: float
    saved_s: float

    @classmethod
    def at(cls, now_s: float, took_s: float, alone_s: float) -> Gain:
        return cls(now_s - took_s, alone_s - took_s)

    def after_delay(self, delay_s: float) -> Gain:
        return self._replace(saved_s=self.saved_s - delay_s)


class Speedup:
    """Compares the time of a worker's steps since `now_s` with that of whole ones."""

    def __init__(self, times: StepTimes, now_s: float) -> None:
        self.trials = 0
        """whole steps that were made only to time them"""
        self._times = times
        self._began_s = now_s
        self._paused_s = times.paused_s  # before that
        self._whole_s: deque[float] = deque(maxlen=RECENT)  # divided by the slowdown
        self._slowdowns = 0.0
        self._has_divided = False

    def on_step(self, is_whole: bool, took_s: float | None) -> None:
        """Count a step. `took_s` is None if it was disturbed."""
        slowdown = self._times.slowdown.value
        self._slowdowns += slowdown
        self._has_divided |= not is_whole
        if is_whole and took_s is not None:
            self._whole_s.append(took_s / slowdown)

    def forget_times(self) -> None:
        """Drop the times of whole steps, and plan new trials."""
        self._whole_s.clear()
        self.trials = 0

    def is_trial_due(self, cost_s: float, now_s: float) -> bool:
        """Return whether to time a whole step, which takes `cost_s` longer than a part."""
        number = self.trials + 1
        if number <= QUICK_TRIALS and 0 < number * cost_s < NEW_SHARE * self._times.new_s:
            return True
        return now_s - self._began_s > max(FIRST_TRIAL_S * number, RARITY * number**2 * cost_s)

    def estimate(self, now_s: float) -> tuple[float, float] | None:
        """Return the time so far, and the time alone; None if that is not known well enough."""
        part = self._times.of_part
        if not (part and self._whole_s and self._has_divided):
            return None
        times_s = sorted(self._whole_s)
        ends = len(times_s) // 5  # these may be from a moment at which the speed has changed
        times_s = times_s[ends : len(times_s) - ends]
        whole_s = fmean(times_s)
        spread = math.sqrt(fmean([(each / whole_s - 1) ** 2 for each in times_s]))
        if max(2 * spread, part.spread) / math.sqrt(len(times_s)) > MOST_ERROR:
            return None
        paused_s = self._times.paused_s - self._paused_s
        return now_s - self._began_s, self._slowdowns * whole_s + paused_s
