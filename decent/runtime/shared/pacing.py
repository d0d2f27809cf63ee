"""Keep very short steps from outrunning the communicator, and the other workers of this machine.

A step of a millisecond is shorter than the turns that processes get on a core, and than an
exchange. Left alone, a worker would run hundreds of steps ahead, and the one that ends last would
pull the model to its own data. So the result would depend on the load of the machine.

A short step therefore waits while it is more than `LEAD` steps ahead of

- the step at which its communicator has work to do,
- the start of an unfinished mean among equally fast workers of this machine, or
- a neighbour on this machine that is as fast, but has had less of the processor. Towards the last
  planned step this lead shrinks to 0, because nothing evens out who made the last steps.

After a step that gives the communicator work, the next `LEAD` take as long as an exchange on this
machine. No wait depends on a link, and none is longer than `PAUSE_S`.

Whether steps are short, and whether a neighbour is as fast, must not depend on the load either. On
busy cores most steps include a wait for a core, so only the quickest ones show a worker's speed.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from decent.runtime.shared.communicator_process import CommunicatorSpec
from decent.runtime.shared.endpoints import Endpoints
from decent.runtime.shared.shared_state import PAGE, Pace, SharedState
from decent.system.memory import map_memory
from decent.system.resources import is_running
from decent.worker.continuous.budget import WORKER_S

LEAD = 8
"""steps by which training may be ahead"""
CLOSING_STEPS = 16
"""before the end, the lead over a neighbour shrinks by one in so many steps"""
ORDINARY_S = 0.02
"""a worker whose quick steps take so long never waits"""
PAUSE_S = 0.5
"""a neighbour is not awaited if it has made no step for so long, or lacks steps that take longer"""
SLOWER = 1.5
"""nor if even its shortest step takes so many times as long as this worker's quick steps"""
TIMED_STEPS = 256
"""the latest steps, which show a worker's speed. Load can slow down a hundred in a row"""
QUICK_SHARE = 0.05
"""the fraction of them that count as quick. A rare short step, such as a small batch, is ignored"""
POLL_S = 0.0005
FIND_S = 5.0
"""between two searches for the neighbours' memory, which changes if they restart"""


class Pacer:
    """Makes the short steps of one worker wait.

    `communicator` is the id of its communicator's process. `find_neighbours` returns the paces of
    its neighbours on this machine, where an exchange takes `exchange_s`. `planned` is the number of
    steps, if that is known.
    """

    def __init__(
        self,
        shared: SharedState,
        communicator: int,
        find_neighbours: Callable[[], Sequence[Pace]],
        exchange_s: float,
        planned: int | None,
    ) -> None:
        self._shared = shared
        self._communicator = communicator
        self._find_neighbours = find_neighbours
        self._least_step_s = min(ORDINARY_S, exchange_s / LEAD)
        self._planned = planned or 0
        self._neighbours: Sequence[Pace] = ()
        self._find_at_s = -math.inf
        self._durations_s: deque[float] = deque(maxlen=TIMED_STEPS)
        self._quick_s = math.inf  # the longest of the quick steps
        self._first_s = math.inf  # when the first step ended
        self._began_s: float | None = None  # of the running step; the first one is not timed
        self._exchange_step = -math.inf  # the latest that gave the communicator work
        shared.pace.publish(shared.steps, -math.inf, 0.0)

    @classmethod
    def of(cls, spec: CommunicatorSpec, shared: SharedState, communicator: int) -> Pacer:
        """Return the pacer of the worker that `spec` describes."""
        endpoints = Endpoints(Path(spec.folder), phase=spec.phase)
        neighbours = spec.topology.neighbours(spec.me)
        here = [each for each in neighbours if not spec.here or each in spec.here]
        exchange_s = WORKER_S * (1 + len(here))
        find = partial(_map_paces, endpoints, here)
        return cls(shared, communicator, find, exchange_s, spec.settings.steps)

    def after_step(self, has_woken: bool, run_step: int | None = None) -> None:
        """Wait if the step that was just counted is ahead. It `has_woken` the communicator.

        Neighbours are compared by their `run_step`, which includes skipped steps. Otherwise a
        worker that has skipped some would end before the others.
        """
        now_s = time.perf_counter()
        steps = self._shared.steps
        self._first_s = min(self._first_s, now_s)
        if self._began_s is not None:
            self._durations_s.append(now_s - self._began_s)
            self._quick_s = sorted(self._durations_s)[int(QUICK_SHARE * len(self._durations_s))]
        run_step = steps if run_step is None else run_step
        self._shared.pace.publish(run_step, now_s, min(self._durations_s, default=0.0))
        if now_s >= self._find_at_s:
            self._find_at_s = now_s + FIND_S
            self._neighbours = self._find_neighbours()
        if self._quick_s < ORDINARY_S:
            self._wait(steps, now_s)
        self._began_s = time.perf_counter()
        if has_woken:
            self._exchange_step = steps

    def _wait(self, steps: int, now_s: float) -> None:
        latest_s = now_s + PAUSE_S
        lacking_s = self._least_step_s - self._durations_s[-1]
        if steps <= self._exchange_step + LEAD and lacking_s > 0:
            time.sleep(lacking_s)
        while now_s < latest_s and self._is_ahead(steps, now_s):
            time.sleep(POLL_S)
            now_s = time.perf_counter()

    def _is_ahead(self, steps: int, now_s: float) -> bool:
        if steps - self._shared.wake_step > LEAD and is_running(self._communicator):
            return True
        if 0 < self._shared.mean_step < steps - LEAD and self._can_end_mean(now_s):
            return True
        run_step = self._shared.pace.steps
        allowed = LEAD
        if run_step <= self._planned:
            allowed = min(LEAD, (self._planned - run_step) // CLOSING_STEPS)
        behind = (each for each in self._neighbours if run_step - each.steps > allowed)
        return any(self._can_catch_up(each, run_step - each.steps, now_s) for each in behind)

    def _can_end_mean(self, now_s: float) -> bool:
        """Return whether no slow, paused or lost neighbour holds up the mean."""
        are_ready = [self._can_catch_up(each, 0, now_s) for each in self._neighbours]
        return bool(are_ready) and all(are_ready) and is_running(self._communicator)

    def _can_catch_up(self, neighbour: Pace, lead: int, now_s: float) -> bool:
        """Return whether a neighbour needs nothing but the processor to make up for `lead`."""
        step_s = self._shared.pace.shortest_s
        is_as_fast = neighbour.shortest_s <= SLOWER * self._quick_s
        pause_s = now_s - max(neighbour.stepped_s, self._first_s)
        return is_as_fast and max(pause_s, lead * step_s) <= PAUSE_S and is_running(neighbour.pid)


def _map_paces(endpoints: Endpoints, workers: Sequence[int]) -> list[Pace]:
    """Return the paces of those `workers` whose memory this process can read."""
    paces = []
    for worker in workers:
        arena = endpoints.find(worker).arena
        if arena is not None and arena.values is not None:
            with suppress(OSError, ValueError):  # it has ended, or is on another machine
                paces.append(Pace(map_memory(arena.machine, arena.pid, arena.values.fd, PAGE)))
    return paces
