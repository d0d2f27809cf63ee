"""Detect and correct client drift: workers with very different data pull the model apart.

A worker's parameters are the common model a plus its unsent changes. If it has only some classes,
these changes fit them within a step or two. Its gradients then say little about what a lacks.

Such *drift* shows in the sums u_j of each worker's recent updates. Their *opposition* is

    O = Σ ‖u_j‖² / ‖Σ u_j‖²

O is 1 for noise, less if the workers agree, and far more if they undo each other's work. Once it is
high, a worker corrects the drift:

1. It *sets its unsent changes aside*, and so computes its gradients at a. They are sent as before
   (error feedback: Karimireddy et al., arXiv 1901.09847). The step that training makes meanwhile is
   expected to be like the latest one, and is set aside in advance.
2. Such a gradient acts on a some steps later, and with momentum that makes training oscillate. So
   the parameters *look ahead*: they follow the latest updates further than a does.
3. Nothing undoes a step that is far too long before it is sent. So such a step is shortened.

This is for SGD with momentum; it does not help Adam. experiments/niid-bench has the measurements.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from decent.worker.continuous.step_size import RecentUpdates
from decent.worker.slots import Array

MEMORY = 0.98
"""the weight of an update in u_j after one more round"""
FIRST_ROUNDS = 4
"""the rounds to observe before the opposition O is trusted"""
BEGINS = 2.0
"""the opposition above which workers count as drifting"""
DELAY_TO_BEGIN, DELAY_TO_END = 2.5, 4.0
"""the maximum staleness of updates, in steps, for the correction to begin and to continue"""

LR_FACTOR = 0.25
"""Setting a step aside in advance is stable up to a quarter of the highest rate of one machine."""
GAIN = 1.5 / LR_FACTOR
"""the factor for updates, so that the common model makes somewhat longer steps than one machine"""
LOST_ROUNDS = 3
"""The first rounds send nothing, because their steps were made without `LR_FACTOR`."""
LOOK_AHEAD = 3.0
"""the multiple of the latest round's updates by which the parameters lead the common model"""

LONGEST = 1.5
"""a step is shortened to this multiple of the usual length"""
ADAPTATION = 0.02
"""the weight of the latest step in the usual length"""
MOST_GROWTH = 1.03
"""the maximum factor by which the usual step length grows in a round, as in a warm-up"""


class ClientDriftDetector:
    """Detects client drift from the workers' recent updates, and decides when to correct it."""

    def __init__(self, workers: int, values: int) -> None:
        self.is_strong = False
        self._updates = RecentUpdates(workers, values)
        self._watched_rounds = 0
        self._corrected_rounds = 0  # in a row, with the next one

    @property
    def is_corrected(self) -> bool:
        """True if client drift is corrected in the next round of updates."""
        return self._corrected_rounds > 0

    @property
    def has_short_steps(self) -> bool:
        """True if all unsent steps were made with the learning rate reduced by `LR_FACTOR`."""
        return self._corrected_rounds > LOST_ROUNDS

    @property
    def update_scale(self) -> float:
        """The factor that scales updates up, to compensate for the reduced learning rate."""
        return GAIN if self.has_short_steps else 1.0

    def on_update(self, origin: int, positions: Array | range, values: Array) -> None:
        """Record a sparse update from worker `origin`, to estimate client drift."""
        if self._watched_rounds and not self.is_strong:
            self._updates.add(origin, positions, values)

    def on_round(self, delay: float) -> None:
        """Decide whether the next round corrects drift. Updates are `delay` steps stale."""
        self._watched_rounds += 1
        if not self.is_strong and self._watched_rounds > FIRST_ROUNDS:
            each, together = self._updates.norms()
            self.is_strong = float(each @ each) > BEGINS * together**2
            self._updates.decay(MEMORY)
        if self.is_strong and delay <= (DELAY_TO_END if self.is_corrected else DELAY_TO_BEGIN):
            self._corrected_rounds += 1
        else:
            self.stop()

    def stop(self) -> None:
        """Do not correct drift in the next round."""
        self._corrected_rounds = 0


class ErrorFeedback(NamedTuple):
    """An error-feedback buffer: unsent changes up to `step`, kept out of the parameters."""

    step: int
    unsent: Array
    offset: Array
    """the steps that training is expected to make until its model follows, minus the look-ahead"""
    usual: float = 0.0
    """the running average of a step's norm"""
    rounds: int = 1
    """the number of rounds in which changes were set aside"""

    @property
    def total(self) -> Array:
        total: Array = self.unsent + self.offset
        return total


def next_error_feedback(
    before: ErrorFeedback | None, difference: Array, step: int, lag: int
) -> tuple[ErrorFeedback, Array | float]:
    """Return the error-feedback buffer after `step`, and the changes that are clipped away.

    `difference` has the unsent changes. It loses what is cut off, and becomes a part of the result.
    Training makes `lag` further steps before its model follows.
    """
    if before is not None and step <= before.step:
        return before._replace(unsent=difference), 0.0
    rounds = 1 if before is None else before.rounds + 1
    if before is None or rounds <= LOST_ROUNDS:
        everything = difference.copy()
        difference[:] = 0
        return ErrorFeedback(step, difference, np.zeros_like(difference), rounds=rounds), everything

    steps = step - before.step
    change = difference - before.unsent
    length = float(np.linalg.norm(change)) / steps
    usual = before.usual if before.usual and rounds > LOST_ROUNDS + FIRST_ROUNDS else length
    cut: Array | float = 0.0
    if length > LONGEST * usual:
        cut = change * (1 - LONGEST * usual / length)
        difference -= cut
        change -= cut
    usual = min(MOST_GROWTH * usual, usual + ADAPTATION * (length - usual))
    change *= lag / steps
    return ErrorFeedback(step, difference, change, usual, rounds), cut
