"""The memory that a training process shares with its communicator.

It is one area of memory, which disappears with the last process that has it open:

    page 0       integers and counters, each written by one of the two processes
    then         the time of the last exchange with each neighbour, and the time until its end
    from `start` the state [slots, values] of the communicator (see `worker.slots`)
    then         `base` [values]: a mean over all workers, or weights that a script has restored
    then         the queues of `jobs` and of their `results`

The system provides only the pages that are used. Training reads and writes the state and `base`
only while the communicator waits for that, so there is no lock.
"""

import math
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

from decent.runtime.shared.ring import Ring
from decent.system import memory as shared_memory
from decent.worker.context import Stats
from decent.worker.progress import ProgressTracker

PAGE = 4096
NEVER = 2**62
"""the number of a step that is never reached"""
LEAST_QUEUE_BYTES = 64 << 20
"""A queue holds several of the largest pieces, in 64 bits for each value."""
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
    """

    steps = SharedInteger(0)
    """local steps done; written by training"""
    wake_step = SharedInteger(1)
    """the step at which training wakes the communicator; written by the communicator"""
    cut_step = SharedInteger(2)
    """the step after which training takes the next checkpoint; written by the communicator"""
    pulse = SharedInteger(3)
    """a count that increases while the communicator is alive; written by the communicator"""
    results_before_step = SharedInteger(4)
    """how many messages with results precede the latest step; written by training"""
    awaits_jobs = SharedInteger(8)  # 5 and 6 belong to the queues
    """1 while the communicator answers nothing before its jobs have run; written by it"""
    finishing = SharedInteger(7)
    """1 if a user has asked to end the run now, at any worker; written by the communicator"""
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
    """see `Context.pause_s`; written by training"""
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
        neighbours: Sequence[int] = (),
        chunk: int | None = None,
    ) -> None:
        self._neighbours = [str(peer) for peer in neighbours]
        self.start = PAGE + _whole_pages(16 * len(neighbours))
        vector_bytes = values * np.dtype(dtype).itemsize
        base_start = self.start + slots * vector_bytes
        jobs_start = _whole_pages(base_start + vector_bytes)
        least = LEAST_QUEUE_BYTES + 32 * min(chunk or values, values)
        results_start = jobs_start + least + 2 * vector_bytes  # a change of all, and a residual
        size = results_start + least + values // 2
        self.fd = shared_memory.create_shared_memory(size) if fd is None else fd
        memory = shared_memory.map_descriptor(self.fd, size)
        self.integers = np.frombuffer(memory, np.int64, 18)
        self._floats = np.frombuffer(memory, np.float64, 2 + len(COUNTERS), offset=144)
        self._lead = np.frombuffer(memory, np.float64, 2, offset=1000)
        self.statistics_arrivals = np.frombuffer(memory, np.int64, 1, offset=992)
        """how many memos with the statistics of sites have come; written by the communicator"""
        self.state: np.ndarray[Any, Any] = np.frombuffer(
            memory, dtype, slots * values, offset=self.start
        ).reshape(slots, values)
        self.base: np.ndarray[Any, Any] = np.frombuffer(memory, dtype, values, offset=base_start)
        self.jobs = Ring(memoryview(memory)[jobs_start:results_start], self.integers[5:6])
        self.results = Ring(memoryview(memory)[results_start:], self.integers[6:7])
        by_neighbour = np.frombuffer(memory, np.float64, 2 * len(neighbours), offset=PAGE)
        self._exchanged_s, self._unfinished_s = by_neighbour.reshape(2, len(neighbours))

    def begin(self, steps: int) -> None:
        """Set the number of local steps done before training starts or resumes."""
        self.steps = steps
        self.cut_step = NEVER
        self.last_tick = NEVER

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
