"""Finds out whether a gossiping worker's own steps are far larger than those of the others.

A worker follows a sample of its parameters, and takes out what exchanges do to them. The rest comes
from its steps. It tells the members that size, and compares it with their median before it sends
anything. While its steps are too large it has the weight 0: it follows its neighbours, and changes
none of them. Like `means.screening`, this helps against mistakes, and not against a liar.
"""

import math
from statistics import median_high

import numpy as np

from decent.worker.context import Context
from decent.worker.jobs import Sample
from decent.worker.means.changes import LARGEST, SLIGHT
from decent.worker.means.screening import FAR, FAR_AGAIN
from decent.worker.progress import ProgressTracker
from decent.worker.slots import Array

ABRUPT = 0.25
"""Without a majority to compare with, a step is too large from this share of the parameters."""
GROWTH = 0.75
"""k steps lead k to this power times as far as one: ½ if they are random, 1 if they are equal."""
CALM = 10
"""usual changes in a row after which a worker counts again"""
NAMED_AFTER = 3
"""outliers in a row from which they are reported. The others may yet make the same change"""


class StepScreen:
    """Measures the steps that training makes."""

    def __init__(self, context: Context, progress: ProgressTracker) -> None:
        self._context = context
        self._progress = progress
        self._usual = 0.0  # the largest size that was accepted
        self._outliers = 0  # since this worker has last counted
        self._calm = 0
        self._before: Array | None = None  # the sample, without what exchanges have added
        self._steps = 0  # in that sample
        self._norm = 0.0  # of the parameters, when this worker last counted
        self._refused = 0.0  # the largest size since then
        self._is_looking = False

    def begin(self) -> None:
        """Measure from the present parameters on."""
        self._before = None
        self._refused = 0.0
        self.check()

    @property
    def is_left_out(self) -> bool:
        return self._refused > 0

    @property
    def is_outvoted(self) -> bool:
        """True if this worker's steps are too large, and a peer has reported its step size."""
        return self._refused > self._limit() and self._has_witnesses

    def check(self) -> None:
        """Have the steps since the last look judged, before the results of later jobs come.

        Those of a site always count.
        """
        if not (self._is_looking or self._context.limits.sites):
            self._is_looking = True
            self._context.jobs.add(Sample(), self._judge)

    def _judge(self, result: tuple[Array, Array]) -> None:
        self._is_looking = False
        sample, exchanged = result
        now = sample.astype(np.float64) - exchanged
        norm = float(np.linalg.norm(sample.astype(np.float64)))
        steps = self._context.jobs.step
        if self._before is None:
            self._before, self._steps, self._norm = now, steps, norm
        distance = float(np.linalg.norm(now - self._before))
        if not 1e-9 * self._norm < distance < LARGEST:
            return
        size = distance / max(1, steps - self._steps) ** GROWTH
        self._before = now
        self._steps = steps
        largest = max(size, self._refused)
        self._progress.change = max(self._usual, largest)
        limit = self._limit() if largest > SLIGHT * self._norm else math.inf
        self._calm = self._calm + 1 if size <= limit * FAR_AGAIN / FAR else 0
        if largest <= limit or self._calm >= CALM:
            self._usual = max(self._usual, size)
            self._outliers = 0
            self._norm = norm
            self._refused = 0.0
            return
        self._refused = largest
        self._outliers += self._has_witnesses
        if self._outliers >= NAMED_AFTER:
            self._context.count_outlier_update(self._context.me, left_out=True)

    @property
    def _has_witnesses(self) -> bool:
        return any(each.change for _, each in self._progress.live_peer_reports())

    def _limit(self) -> float:
        """Return the largest size that counts."""
        step = self._progress.step
        reports = [each for _, each in self._progress.live_peer_reports()]
        # A worker that is further may have a higher learning rate, as in a warm-up.
        sizes = [each.change * max(1, step / max(1, each.step)) for each in reports if each.change]
        if len(sizes) > 1:
            return FAR * median_high(sizes)
        if not (reports and self._norm):
            return math.inf
        return max([ABRUPT * self._norm, *(FAR * size for size in sizes)])
