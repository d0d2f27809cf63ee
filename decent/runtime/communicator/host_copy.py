"""Keep row 0 of the slots and the script's model in step, for work on whole chunks.

Pairs, periodic means, momentum, meetings, the merge and checkpoints use row 0. It lacks the local
steps since it was last read, and the model lacks what has changed it since. Jobs pass both on:

    Add     the model gets the change of a chunk
    Read    a chunk becomes the model's values, plus the changes that the model had not got by then

Each job costs training time, so a chunk is read only for a reason:

- Before a planned exchange, mean or outer step, at the end of the last local step before it.
- When a peer asks for values that are more than one step old. The answer waits for the end of the
  running step. If the step takes unusually long, because the script evaluates for example, or if
  training has no time to copy, the older values are used. Both ends of an exchange use the same
  difference, so that is valid.
- During an exchange that takes many steps, for the chunks that come next.
"""

import math
from collections import deque
from collections.abc import Iterable
from functools import partial
from itertools import batched, groupby

import numpy as np

from decent.worker import Worker, jobs
from decent.worker.deferred import ParametersLocked
from decent.worker.slots import MAX_SPAN, Array

MAX_AGE = 1
"""The values in an exchange may lack so many local steps."""
PAUSE = 2.0
"""A step that takes so many times as long as usual counts as a pause."""
MOST_QUEUED = 2
"""A chunk has at most so many changes in the queue. Later ones are added up meanwhile."""
SAVED_S = 10.0
"""Time without jobs, up to this much, lets later ones take more than their share."""
SHORT_S = 0.001
"""Jobs as short as this never delay later ones."""


class HostCopy:
    """Queues the jobs for row 0 of a `worker`. They may take this `share` of training's time."""

    def __init__(self, worker: Worker, share: float) -> None:
        self.taken = 0
        """The number of the last job that the store had got when it made the latest results."""
        self.written = np.zeros(worker.slots.chunks, bool)
        """The chunks to which the script has written, apart from optimizer steps."""
        self._worker = worker
        self._context = worker.context
        self._slots = slots = worker.slots
        self._share = share
        self._next_s = -math.inf  # when training has time for further jobs
        self._charged_until = 0  # the latest job whose time counts
        self._before: dict[int, Array] = {}  # by chunk, the values before its unqueued changes
        self._queued = [deque[tuple[int, Array]]() for _ in range(slots.chunks)]  # job and change
        self._replaced_by = 0  # the last job of the latest write of all chunks
        self._residuals = deque[int]()  # the jobs with a residual that have yet to run
        self._has_new_residual = False
        self._copied = np.zeros(slots.chunks, np.int64)  # the local steps in each chunk
        self._asked = np.zeros(slots.chunks, bool)
        self._whole_at: tuple[int, int] | None = None  # steps and changes when all was read
        self._changes = 0  # of the store, when all was read
        self._planned_at = -1  # the step in which a planned read was last asked for
        self._used = deque[int]()  # the step of each use of a chunk, in the last two steps
        slots.before_change = self._before_change
        slots.on_replaced = self._write_all
        self._context.before_use = self._before_use
        self._context.read_model = self._read_all
        self._context.take_written = self._take_written

    # from the slots to the model

    def _before_change(self, chunk: int) -> None:
        if chunk not in self._before:
            self._before[chunk] = self._values(chunk).copy()

    def _values(self, chunk: int) -> Array:
        values: Array = self._slots.array[0, self._slots.slice_of(chunk)]
        return values

    def _write_all(self) -> None:
        self._before.clear()
        for chunk, queued in enumerate(self._queued):
            queued.clear()
            start = self._slots.slice_of(chunk).start
            self._context.jobs.add(jobs.Write(start, self._values(chunk).copy()))
            self._context.keep_alive()
        self._replaced_by = self._context.jobs.count
        self._copied[:] = self._context.clock.steps
        self._has_new_residual = True

    def on_new_residual(self) -> None:
        self._has_new_residual = True

    def queue_changes(self, at_once: bool = False) -> None:
        """Give the model the changes of row 0, if training has time for them or `at_once`."""
        if not (at_once or self._has_time):
            return
        queue = self._context.jobs
        for chunk in [*self._before]:
            queued = self._pending(chunk)
            if at_once or len(queued) < MOST_QUEUED:
                change = self._values(chunk) - self._before.pop(chunk)
                queue.add(jobs.Add(self._slots.slice_of(chunk).start, change))
                queued.append((queue.count, change))
                self._charged_until = queue.count
                self._has_new_residual = True
        self._queue_residual()

    def _pending(self, chunk: int) -> deque[tuple[int, Array]]:
        """Return the queued changes of a chunk that the store has yet to get."""
        queued = self._queued[chunk]
        while queued and queued[0][0] <= self.taken:
            queued.popleft()
        return queued

    def _queue_residual(self) -> None:
        while self._residuals and self._residuals[0] <= self.taken:
            self._residuals.popleft()
        residual = self._slots.system.relative.residual
        if self._has_new_residual and residual.any() and len(self._residuals) < MOST_QUEUED:
            self._has_new_residual = False
            others = self._slots.array[1:]
            values = residual[1:].astype(others.dtype) @ others
            self._context.jobs.add(jobs.SetResidual(float(residual[0]), values))
            self._residuals.append(self._context.jobs.count)

    # training's time

    @property
    def _has_time(self) -> bool:
        """A residual has to be fresh in every step, whatever that costs."""
        return self._context.now_s >= self._next_s or bool(self._slots.system.residual.any())

    def on_jobs_done(self, first: int, took_s: float) -> None:
        """Note the time of a run that began with the job `first`."""
        if took_s > SHORT_S and first <= self._charged_until:
            self._next_s = max(self._next_s, self._context.now_s - SAVED_S) + took_s / self._share
        for chunk, queued in enumerate(self._queued):
            if queued:
                self._pending(chunk)

    # from the model to the slots

    def _take_written(self, chunks: range) -> bool:
        marks = self.written[chunks.start : chunks.stop]
        found = bool(marks.any())
        marks[:] = False
        return found

    def expire(self) -> None:
        """Note that the script may have changed its model without a step."""
        self._whole_at = None

    def _read_all(self) -> None:
        now = self._context.clock.steps, self._context.jobs.changes
        if now != self._whole_at and not self._slots.is_frozen:
            self._whole_at = now
            self._read(range(self._slots.chunks))

    def _read(self, chunks: Iterable[int]) -> None:
        slots = self._slots
        for _, run in groupby(enumerate(chunks), lambda each: each[1] - each[0]):
            for part in batched(run, max(1, MAX_SPAN // slots.chunk), strict=False):
                own = range(part[0][1], part[-1][1] + 1)
                self._asked[own.start : own.stop] = True
                span = slice(slots.slice_of(own[0]).start, slots.slice_of(own[-1]).stop)
                self._context.jobs.add(jobs.Read(span), partial(self._on_read, own, span))

    def _on_read(self, chunks: range, span: slice, values: Array) -> None:
        self._asked[chunks.start : chunks.stop] = False
        if self.taken < self._replaced_by:
            return
        self._copied[chunks.start : chunks.stop] = self._context.jobs.step
        self._changes = self._context.jobs.changes
        with self._context.instrument.measured_step(span), np.errstate(all="ignore"):
            for chunk, where in self._slots.slices_within(chunks):
                new = values[where]
                for _, change in self._pending(chunk):
                    new += change
                own = self._values(chunk)
                if chunk in self._before:
                    own -= self._before[chunk]
                    own += new
                    self._before[chunk] = new
                else:
                    own[:] = new

    def _ask_for(self, chunks: slice, step: float) -> None:
        """Have those of the `chunks` read that lack `step`, if training has time for that."""
        if self._has_time:
            is_old = (self._copied[chunks] < step) & ~self._asked[chunks]
            if is_old.any():
                self._read((np.flatnonzero(is_old) + (chunks.start or 0)).tolist())
                self._charged_until = self._context.jobs.count

    @property
    def _planned_step(self) -> float:
        """The step after which the worker will need all of row 0."""
        worker = self._worker
        system = worker.slots.system
        time = worker.context.time
        planned = math.inf if worker.method.is_in_store else worker.next_use
        if system.every < math.inf:
            planned = min(planned, system.every * (time // system.every + 1))
        if system.relative.flow[:, 0].any():  # the drift depends on the parameters
            planned = min(planned, self._context.clock.steps + 1)
        return math.inf if worker.run_progress.ended else float(np.floor(planned))

    def ask_for_planned(self) -> float:
        """Have the model read when the running step ends, if it is needed then.

        Return the step at which to call this again. In a wait, the job would run too early.
        """
        steps = self._context.clock.steps
        planned = self._planned_step
        if planned > steps + 1:
            return planned - 1
        if self._planned_at != steps and not (self._worker.wait.is_open or self._worker.joining):
            self._planned_at = steps
            self._ask_for(slice(None), steps + 1)
        return steps + 1

    def _before_use(self, chunk: int, wait: bool) -> None:
        """Have a chunk read if it is stale, and the chunks that will be used after it.

        With `wait`, raise ParametersLocked until it has arrived or is overdue.
        """
        context = self._context
        steps = context.clock.steps
        if self._worker.reductions.started:
            return
        if wait and self._copied[chunk] < steps - MAX_AGE:
            self._ask_for(slice(None), steps - MAX_AGE)
            is_overdue = context.now_s > context.clock.when(steps) + PAUSE * context.clock.step_s
            lacks_exchanges = self._changes != context.jobs.changes
            if self._asked[chunk] and (lacks_exchanges or not is_overdue):
                raise ParametersLocked
        self._used.append(steps)
        while self._used[0] < steps - 1:
            self._used.popleft()
        self._ask_for(slice(chunk + 1, chunk + 1 + len(self._used)), steps - MAX_AGE + 1)
