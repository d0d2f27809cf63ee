"""Measure how fast a worker trains, and how long it would have taken alone."""

from __future__ import annotations

from collections import deque
from statistics import median

from decent.files.records import SpeedupEstimate

RECENT = 64
"""steps that are remembered"""
PAUSE = 3.0
"""A step that takes so many times as long as usual has included other work, such as a test."""
PERIOD_S = 1.0
PERIOD_STEPS = 2
"""The speed is measured over at least this time, and so many steps."""
SETTLED_S = 4.0
"""After this time, a period is as long."""
FIRST_TRIAL = 32
TRIAL_AFTER_S = 8.0
"""A worker times a whole step after so many steps and this time, and then ever more rarely."""


class StepTimer:
    """Times the steps of one worker. `first_s` is the time of its first step, on a whole batch."""

    def __init__(self, first_s: float, now_s: float) -> None:
        self.step_s = 0.0
        """the usual time of a step, without waiting; 0 until that is known"""
        self.speed = 0.0
        """in whole steps per second; 0 until that is known"""
        self._began_s = now_s
        self._whole_s = first_s
        self._is_whole_known = False  # a first step takes longer than later ones
        self._recent: deque[float] = deque(maxlen=RECENT)
        self._period: list[tuple[float, float]] = []  # the share and the time of each step
        self._period_s = 0.0  # the sum of these times
        self._has_divided = False
        self._steps = 0
        self._spent_s = 0.0  # on these steps, and on waiting for other workers
        self._trial_at = FIRST_TRIAL

    def elapsed_s(self, now_s: float) -> float:
        """Return the time since the first step."""
        return now_s - self._began_s

    def on_step(self, share: float, took_s: float, now_s: float) -> bool:
        """Record the time of a step on `share` of the batch. Return True if `speed` is updated."""
        self._recent.append(took_s)
        self.step_s = median(self._recent)
        self._steps += 1
        self._spent_s += self.step_s if took_s > PAUSE * self.step_s else took_s
        if share:
            self._period.append((share, took_s))
            self._period_s += took_s
            self._has_divided |= share < 1
        period_s = SETTLED_S if self.is_warmed_up(now_s) else PERIOD_S
        if len(self._period) < PERIOD_STEPS or self._period_s < period_s:
            return False
        longest_s = PAUSE * median(s for _, s in self._period)
        shares, times_s = zip(*(each for each in self._period if each[1] <= longest_s), strict=True)
        self.speed = sum(shares) / sum(times_s)
        if min(shares) == 1:  # no other worker has helped
            self._whole_s = 1 / self.speed
            self._is_whole_known = True
        self._period = []
        self._period_s = 0.0
        return True

    def is_warmed_up(self, now_s: float) -> bool:
        """Return whether the warm-up is over, so that speed is measured over longer windows."""
        return self.elapsed_s(now_s) > 2 * SETTLED_S

    def on_wait(self, waited_s: float) -> None:
        """Record time spent waiting for peers, for the estimate of the speed-up."""
        self._spent_s += waited_s

    # against one worker alone

    def should_time_whole_batch(self, now_s: float) -> bool:
        """Return whether to time a step on a whole batch now, to estimate the speed alone."""
        if self._steps < self._trial_at or self.elapsed_s(now_s) < TRIAL_AFTER_S:
            return False
        self._trial_at = 4 * self._steps
        return True

    def on_trial(self, took_s: float, without_core_s: float) -> None:
        """Record the time of a step on a whole batch, of which `without_core_s` was CPU wait."""
        alone_s = max(took_s / 4, took_s - without_core_s)
        self._whole_s = min(self._whole_s, alone_s) if self._is_whole_known else alone_s
        self._is_whole_known = True
        self._steps += 1
        self._spent_s += took_s

    @property
    def alone_s(self) -> float:
        """The estimated time of a step on a whole batch, as this worker would take alone."""
        return min(self._whole_s, 1 / self.speed) if self.speed else self._whole_s

    def speedup_estimate(self, now_s: float) -> SpeedupEstimate | None:
        """Return the elapsed training time, and the estimated time that a single worker needs.

        Return None until the speed is measured and a batch has been split.
        """
        if not (self.speed and self._has_divided):
            return None
        took_s = self.elapsed_s(now_s)
        alone_s = took_s + self._steps * self.alone_s - self._spent_s
        return {"took_s": round(took_s, 2), "alone_s": round(alone_s, 2)}
