"""Keep workers with very different data from training on models that only suit their own.

A worker's parameters are the common model a plus its unsent changes. If it has only some classes,
these changes fit them within a step or two. Its gradients then say little about what a lacks.

Such *drift* shows in the sums u_j of each worker's recent updates. Their *opposition* is

    O = Σ ‖u_j‖² / ‖Σ u_j‖²

O is 1 for noise, less if the workers agree, and far more if they undo each other's work. If it
is high, a worker *sets its unsent changes aside*, and so computes its gradients at a. They are sent
as before (error feedback: Karimireddy et al., arXiv 1901.09847).

Training makes a further step before its model follows the parameters. That step is expected to be
like the latest one, and is set aside in advance. experiments/niid-bench has the measurements.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from decent.worker.continuous.step_size import RecentUpdates
from decent.worker.slots import Array

MEMORY = 0.98
"""the weight of an update in u_j after one more round"""
FIRST_ROUNDS = range(5, 20)
"""the rounds in which drift is looked for. Later O grows with any difference of the data, because
the workers have less and less to learn in common"""
BEGINS = 3.0
"""the opposition above which workers count as drifting"""
ENDS = 1.0
"""below this they no longer do. That also ends an oscillation, in which all workers agree"""
GAIN = 0.5
"""for an update that acts after one step. With momentum, the full gain makes training oscillate"""
MOST_DELAY = 2.5
"""steps that an update may take to act on the peers. With more, nothing is set aside"""


class Drift:
    """Tells from the updates of so many `workers` whether they oppose each other."""

    def __init__(self, workers: int, values: int) -> None:
        self.is_strong = False
        self._updates = RecentUpdates(workers, values)
        self._origins: set[int] = set()
        self._rounds = 0  # since the first update of the latest worker

    @property
    def _is_watching(self) -> bool:
        return self.is_strong or self._rounds < FIRST_ROUNDS.stop

    def on_update(self, origin: int, positions: Array, values: Array) -> None:
        """Note an update of the worker `origin`. Its first one makes the search begin again."""
        if origin not in self._origins:
            self._origins.add(origin)
            self._rounds = 0
        if self._is_watching:
            self._updates.add(origin, positions, values)

    def on_round(self) -> None:
        """Decide after a round whether the drift `is_strong`."""
        if not self._is_watching:
            return
        if self._rounds >= FIRST_ROUNDS.start:
            each, together = self._updates.norms()
            least = ENDS if self.is_strong else BEGINS
            self.is_strong = float(each @ each) > least * together**2
        self._rounds += 1
        self._updates.fade(MEMORY if self._is_watching else 0.0)


class Aside(NamedTuple):
    """What a worker has taken out of one piece of its parameters, after the local `step`."""

    step: int
    unsent: Array
    expected: Array
    """the change by the steps that training makes until its model follows"""

    @property
    def total(self) -> Array:
        total: Array = self.unsent + self.expected
        return total


def expected_change(before: Aside | None, difference: Array, step: int, lag: int) -> Array:
    """Return the change by the next `lag` steps, given the `difference` to the common model."""
    if before is None:
        return np.zeros_like(difference)
    if step <= before.step:
        return before.expected
    change: Array = (difference - before.unsent) * (lag / (step - before.step))
    return change
