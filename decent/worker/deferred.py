"""A queue for work that has to wait for the parameters, because the slots lack the latest steps.

Work that raises `ParametersLocked` waits in this queue, and the driver tries again: first soon,
then less often, and at once when a local step has ended. Other work does not wait: heartbeats,
greetings and the merge. A packet in the queue is like one that is still in the network. If too many
packets wait, further ones are dropped, and their senders repeat them. The worker's own work is
never dropped.
"""

import math
from collections.abc import Callable, Hashable
from contextlib import AbstractContextManager, nullcontext

SOONEST_S = 0.001
"""time until the second attempt; the time between two attempts doubles"""
LATEST_S = 0.02
"""maximum time between two attempts"""
MAX_QUEUED = 64
"""length of the queue from which on packets are dropped"""

Action = Callable[[], None]


class ParametersLocked(Exception):
    """Raised when the worker's parameters cannot be used before the running step ends."""


class DeferredWork:
    """Runs callbacks, and queues those that have to wait. A test's `guard` can make all wait."""

    def __init__(self, guard: AbstractContextManager[object] | None = None) -> None:
        self.guard = guard or nullcontext()
        self._queue: dict[Hashable, Action] = {}
        self._pause_s = SOONEST_S
        self._retry_at_s = math.inf

    @property
    def waiting(self) -> bool:
        """Whether any action is in the queue."""
        return bool(self._queue)

    def run(self, key: Hashable, action: Action, now_s: float) -> None:
        """Run `action` now, or as soon as the state is free. It replaces a queued action with the
        same key."""
        if self._queue or not self._run_unless_busy(action):
            self._queue[key] = action
            self._retry_at_s = min(self._retry_at_s, now_s + self._pause_s)

    def run_or_drop(self, key: Hashable, action: Action, now_s: float) -> None:
        """Run `action` now or later, as `run` does, but drop it if the queue is full."""
        if key in self._queue or len(self._queue) < MAX_QUEUED:
            self.run(key, action, now_s)

    def poll(self, now_s: float, step_ended: bool = False) -> None:
        """Run queued actions, if it is time for another attempt or a local step has just ended."""
        if not self._queue or (now_s < self._retry_at_s and not step_ended):
            return
        while self._queue:
            key = next(iter(self._queue))
            action = self._queue.pop(key)
            if not self._run_unless_busy(action):
                self._queue = {key: action, **self._queue}
                self._pause_s = min(LATEST_S, 2 * self._pause_s)
                self._retry_at_s = now_s + self._pause_s
                return
        self._pause_s = SOONEST_S
        self._retry_at_s = math.inf

    def next_s(self) -> float:
        """Return the time when `poll` has to be called next, or inf."""
        return self._retry_at_s if self._queue else math.inf

    def _run_unless_busy(self, action: Action) -> bool:
        """Run `action` and return True, or return False if the state is busy."""
        try:
            with self.guard:
                action()
        except ParametersLocked:
            return False
        return True
