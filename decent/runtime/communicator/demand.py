"""Lets training hand over its latest parameters when the communicator needs them.

Row 0 of the shared state lacks the local steps since training last copied its model there. Each
copy costs training time, so it is made only for a reason:

- Before a planned exchange, mean or outer step, at the end of the last local step before it.
- When a peer asks for values that are more than one step old. The answer waits for the end of the
  running step. If the step takes unusually long, because the script evaluates for example, or if
  training has no time to copy, the older values are used. Both ends of an exchange use the same
  difference, so that is valid.
- During an exchange or a round that takes many steps, for the chunks that come next.

Values of a GPU arrive some steps later (`copy_delay`). They are asked for earlier by as many.
"""

import math

import numpy as np

from decent.runtime.shared.earlier_values import DRIFTED, MIXED
from decent.runtime.shared.shared_state import NEVER, SharedState
from decent.worker import Worker
from decent.worker.deferred import ParametersLocked
from decent.worker.handover import ModelCopyLag

MAX_AGE = 1
"""local steps that the values in an exchange may lack"""
PAUSE = 2.0
"""a step that takes so many times as long as usual counts as a pause"""


class ParameterCopyRequests(ModelCopyLag):
    """Asks the training process to copy parameters to shared memory when they are needed."""

    def __init__(self, worker: Worker, shared: SharedState) -> None:
        self._worker = worker
        self._shared = shared
        self._step = 0
        self._used = 0
        """chunks that were used in the step `_step`, and in the one before"""
        self._used_before = 0
        worker.slots.before_change = self._before_change
        worker.slots.before_sparse_change = shared.earlier.before_sparse_change
        worker.slots.before_dense_change = shared.earlier.before_dense_change
        worker.context.before_use = self._before_use
        worker.context.set_lr_factor = shared.set_lr_factor
        worker.context.take_written = shared.take_written
        worker.context.handover = self

    @property
    def lag(self) -> int:
        return 1 + self._shared.copy_delay

    @property
    def interval(self) -> int:
        return max(1, self._shared.copy_delay)

    @property
    def pause_s(self) -> float:
        return 1e-6 * self._shared.pause_us

    def steps_in(self, chunks: range, done: int) -> int:
        copied = int(self._shared.copied[chunks.start : chunks.stop].min())
        return done if copied == NEVER else copied

    def ask_for(self, chunks: range) -> None:
        self._shared.wanted[chunks.start : chunks.stop] = self._shared.steps + 1

    def is_under_way(self, chunks: range, step: int) -> bool:
        where = slice(chunks.start, chunks.stop)
        under_way = self._shared.under_way[where]
        return bool(((self._shared.copied[where] < under_way) & (under_way <= step)).any())

    def schedule_next_copy(self) -> None:
        """Tell the training process after which step to next copy the model to shared memory."""
        worker = self._worker
        system = worker.slots.system
        time = worker.context.time
        planned = worker.next_use
        if system.every < math.inf:
            planned = min(planned, system.every * (time // system.every + 1))
        if system.relative.flow[:, 0].any():  # the drift depends on the parameters
            planned = min(planned, time + 1)
        self._shared.planned_step = np.floor(planned)

    def _before_change(self, chunk: int, mixed: bool) -> None:
        self._shared.earlier.before_change(chunk, MIXED if mixed else DRIFTED)

    def _before_use(self, chunk: int, wait: bool) -> None:
        """Request a fresh copy of a parameter chunk from the training process, if it is stale.

        With `wait`, raise ParametersLocked until the copy has arrived or is overdue.
        """
        shared = self._shared
        steps = shared.steps
        age = steps - int(shared.copied[chunk])
        if age < 0:  # training copies them at every step
            return
        delay = shared.copy_delay
        if wait and age > MAX_AGE + delay:
            if shared.wanted[chunk] <= shared.copied[chunk] + bool(delay):
                shared.wanted[:] = steps + 1
            if steps < shared.wanted[chunk] + delay and not self._is_step_overdue():
                raise ParametersLocked
        self._count_chunk_use(steps)
        ahead = slice(chunk + 1, chunk + 1 + (1 + delay) * (self._used + self._used_before))
        will_be_old = shared.copied[ahead] <= steps - MAX_AGE
        shared.wanted[ahead][will_be_old] = steps + 1

    def _is_step_overdue(self) -> bool:
        """Return whether the running step takes much longer than usual."""
        context = self._worker.context
        return context.now_s > self._shared.stepped_s + PAUSE * context.clock.step_s

    def _count_chunk_use(self, steps: int) -> None:
        if steps != self._step:
            self._used_before = self._used if steps == self._step + 1 else 0
            self._used = 0
            self._step = steps
        self._used += 1
