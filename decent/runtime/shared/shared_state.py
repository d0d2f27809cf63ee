"""The memory that a training process shares with its communicator.

It is one area of memory, which disappears with the last process that has it open:

    page 0       integers and counters, each written by one of the two processes, without a lock
    then         the time of the last exchange with each neighbour, and the time until its end
    then         the projections of local steps that the ledger needs (see `worker.ledger`)
    then         how far each chunk of row 0 and the model are synchronised
    from `start` the state [slots, values]; row 0 is the parameter vector that peers see
    then         `base` [values]: row 0 before the communicator changed it (see `earlier_values`)

Access to the state and to `base` is synchronised by the locks of `locks`.
"""

import math
import mmap
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

from decent.runtime.shared.earlier_values import EarlierValues
from decent.system import memory as shared_memory
from decent.worker.context import Stats
from decent.worker.ledger.probes import PROBES
from decent.worker.progress import ProgressTracker

PAGE = 4096
NEVER = 2**62
"""the number of a step that is never reached"""
PRIVATE = -1
"""in place of a file descriptor: new memory that no other process will open"""
COUNTERS = [name for name, value in vars(Stats()).items() if isinstance(value, int | float)]
"""statistics that the communicator publishes while it runs, next to the sum of `skipped`"""


class SharedInteger:
    """A descriptor for an integer in shared memory, used as an attribute of `SharedState`."""

    def __init__(self, index: int) -> None:
        self._index = index

    def __get__(self, shared: SharedState, _: object = None) -> int:
        return int(shared.integers[self._index])

    def __set__(self, shared: SharedState, value: float) -> None:
        shared.integers[self._index] = math.ceil(min(value, NEVER))


class SharedState:
    """The memory that training shares with its communicator: parameters, counters and flags.

    `state` has the shape [slots, values] and the type `dtype`.

    `fd` is the file descriptor of existing shared memory; without it, new memory is created.
    `neighbours` are all that the worker may get. A `chunk` has so many values, by default all.
    `step_sums` [measured_chunks, PROBES] are the projections of all local steps so far. Training
    writes them while it holds the lock.
    """

    steps = SharedInteger(0)
    """local steps done; written by training"""
    wake_step = SharedInteger(1)
    """the step at which training wakes the communicator; written by the communicator"""
    cut_step = SharedInteger(2)
    """the step after which training takes the next checkpoint; written by the communicator"""
    pulse = SharedInteger(3)
    """a count that increases while the communicator is alive; written by the communicator"""
    turns = SharedInteger(4)
    """how often training has held the lock, counted in recorded runs only; written by training"""
    planned_step = SharedInteger(5)
    """the step after which the communicator will need the whole model; written by it"""
    finishing = SharedInteger(7)
    """1 if a user has asked to end the run now, at any worker; written by the communicator"""
    copy_delay = SharedInteger(8)
    """local steps that the values of a model on a GPU take to reach row 0; written by training"""
    met_step = SharedInteger(9)
    """see `MeanModel.step`; written by the communicator"""
    mixed_workers = SharedInteger(10)
    """see `MixingMeter.workers`; written by the communicator"""
    cpu_ms = SharedInteger(11)
    """the processor time that the communicator has used; written by it"""
    wait_us = SharedInteger(12)
    """how long the next step may wait for its exchanges; written by the communicator"""
    mixed_step = SharedInteger(13)
    """the latest step whose exchanges were complete in that time; written by the communicator"""
    pause_us = SharedInteger(14)
    """see `ModelCopyLag.pause_s`; written by training"""
    lead_tick = SharedInteger(15)
    """see `ProgressTracker.lead_tick`; written by the communicator"""
    last_tick = SharedInteger(16)
    """see `ProgressTracker.last_tick`; written by the communicator"""
    missing_sites = SharedInteger(17)
    """how many dead sites this one waits for; written by the communicator"""

    def __init__(
        self,
        slots: int,
        values: int,
        dtype: str,
        fd: int | None = None,
        measured_chunks: int = 0,
        neighbours: Sequence[int] = (),
        chunk: int | None = None,
    ) -> None:
        self._neighbours = [str(peer) for peer in neighbours]
        self.chunk = min(chunk or values, values)
        chunks = -(-values // self.chunk)
        sums_start = PAGE + _whole_pages(16 * len(neighbours))
        chunks_start = sums_start + _whole_pages(8 * measured_chunks * PROBES)
        self.start = chunks_start + _whole_pages(8 * 6 * chunks)
        base_start = self.start + slots * values * np.dtype(dtype).itemsize
        size = base_start + values * np.dtype(dtype).itemsize
        self.fd = shared_memory.create_shared_memory(size) if fd is None else fd
        if fd == PRIVATE:
            memory = mmap.mmap(-1, size)
        else:
            memory = shared_memory.map_descriptor(self.fd, size)
        self.integers = np.frombuffer(memory, np.int64, 18)
        self._floats = np.frombuffer(memory, np.float64, 2 + len(COUNTERS), offset=144)
        self._lr_factor = np.frombuffer(memory, np.float64, 1, offset=1016)
        self._lead = np.frombuffer(memory, np.float64, 2, offset=1000)
        self.statistics_arrivals = np.frombuffer(memory, np.int64, 1, offset=992)
        """how many memos with the statistics of sites have come; written by the communicator"""
        self.residual = np.frombuffer(memory, np.float64, slots, offset=1024)
        self.state: np.ndarray[Any, Any] = np.frombuffer(
            memory, dtype, slots * values, offset=self.start
        ).reshape(slots, values)
        self.base: np.ndarray[Any, Any] = np.frombuffer(memory, dtype, values, offset=base_start)
        by_chunk = np.ndarray((6, chunks), np.int64, memory, chunks_start)
        self.copied = by_chunk[0]
        """by chunk, the number of local steps whose effect row 0 has; written by training. NEVER if
        row 0 is always up to date"""
        self.wanted = by_chunk[1]
        """by chunk, the number of steps whose effect row 0 should have; written by the
        communicator"""
        self.changed = by_chunk[2]
        """by chunk, DRIFTED or MIXED if the communicator has changed row 0 and the model lacks
        that; then `earlier` has what row 0 had before"""
        self.written = by_chunk[3]
        """by chunk, 1 if row 0 has values that the script has written apart from optimizer steps;
        set by training, and cleared by the communicator"""
        self.under_way = by_chunk[5]
        """by chunk, the number of steps in the latest values that a GPU has begun to copy to row 0;
        written by training"""
        self.earlier = EarlierValues(
            self.state[0], self.base, self.chunk, self.changed, by_chunk[4], self.integers[6:7]
        )
        if fd in (None, PRIVATE):
            self.copied[:] = NEVER
            self.set_lr_factor(1.0)
        self.step_sums: np.ndarray[Any, Any] = np.frombuffer(
            memory, np.float64, measured_chunks * PROBES, offset=sums_start
        ).reshape(measured_chunks, PROBES)
        by_neighbour = np.frombuffer(memory, np.float64, 2 * len(neighbours), offset=PAGE)
        self._exchanged_s, self._unfinished_s = by_neighbour.reshape(2, len(neighbours))

    def begin(self, steps: int) -> None:
        """Set the number of local steps done before training starts or resumes."""
        self.steps = steps
        self.cut_step = NEVER
        self.last_tick = NEVER
        self.planned_step = NEVER
        self.copied[self.copied < NEVER] = steps

    def slice_of_chunks(self, first: int, end: int) -> slice:
        """Return the span of the parameter vector that the chunks [`first`, `end`) cover."""
        return slice(first * self.chunk, min(end * self.chunk, len(self.base)))

    def chunks_in_range(self, start: int, stop: int) -> slice:
        """Return the chunks that overlap the range [`start`, `stop`) of the parameter vector."""
        return slice(start // self.chunk, -(-stop // self.chunk))

    def take_written(self, chunks: range) -> bool:
        """Return whether the script has directly modified any of these chunks; clear the flags."""
        marks = self.written[chunks.start : chunks.stop]
        found = bool(marks.any())
        marks[:] = 0
        return found

    @property
    def lr_factor(self) -> float:
        """The factor for the learning rates; written by the communicator while it has the lock."""
        return float(self._lr_factor[0])

    def set_lr_factor(self, factor: float) -> None:
        """Set the factor by which training multiplies its learning rates."""
        self._lr_factor[0] = factor

    @property
    def stepped_s(self) -> float:
        """The time of the latest local step, in seconds of the trace."""
        return float(self._floats[0])

    def count_step(self, now_s: float) -> bool:
        """Count a local step; return True if the communicator has to be woken after it."""
        self._floats[0] = now_s
        self.integers[0] += 1
        return self.steps >= self.wake_step

    def publish_counters(self, stats: dict[str, Any], present: Iterable[int] | None = None) -> None:
        """Write the statistics for training. Only some neighbours may be `present`."""
        self._floats[1] = sum(stats["skipped"].values())
        self._floats[2:] = [stats[name] for name in COUNTERS]
        peers = self._neighbours if present is None else map(str, present)
        times_s = {peer: stats["exchanged_s"].get(peer, 0.0) for peer in peers}
        self._exchanged_s[:] = [times_s.get(peer, math.nan) for peer in self._neighbours]

    def publish_progress(self, progress: ProgressTracker) -> None:
        """Write what the communicator knows about the progress of the run."""
        self._lead[0] = progress.catch_up_target()
        self._lead[1] = progress.waits_from_step()
        self.finishing = progress.finish
        left_s = progress.unfinished_s()
        self._unfinished_s[:] = [left_s.get(int(peer), 0.0) for peer in self._neighbours]

    @property
    def leader_progress(self) -> float:
        """The fraction of its planned steps that the most advanced peer has done."""
        return float(self._lead[0])

    @property
    def waits_from_step(self) -> float:
        """The step from which training pauses, because its steps are dropped; inf if none."""
        return float(self._lead[1]) or math.inf

    def unfinished_s(self) -> dict[str, float | None]:
        """Return the remaining training seconds of each unfinished neighbour; None if unknown."""
        left = zip(self._neighbours, self._unfinished_s.tolist(), strict=True)
        return {peer: round(s, 1) if s < math.inf else None for peer, s in left if s}

    def counters(self) -> dict[str, float]:
        """Return the statistics that the communicator published last."""
        names = ["skipped", *COUNTERS]
        return dict(zip(names, map(float, self._floats[1:]), strict=True))

    def exchanged_s(self) -> dict[str, float]:
        """Return the time of the last exchange with each neighbour, in seconds of the trace; 0 if
        there was none."""
        times_s = zip(self._neighbours, self._exchanged_s.tolist(), strict=True)
        return {peer: at_s for peer, at_s in times_s if not math.isnan(at_s)}


def _whole_pages(size: int) -> int:
    return -(-size // PAGE) * PAGE
