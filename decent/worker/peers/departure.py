"""Lets a worker leave the run on purpose, without losing what it has learned.

It trains no more, and exchanges once more with each neighbour that is alive, one after the other.
These are exchanges like all others, so the sum over all workers does not change. After each of them
half of what only this worker had is at the neighbour; with k neighbours, 2⁻ᵏ of it leaves with the
worker.

With the default method there are no exchanges: the worker sends what is left of its changes.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field

from decent.worker.context import Context
from decent.worker.peers.events import EdgeExchanges
from decent.worker.peers.peer import Peers

RETRY_S = 0.2
"""the time between two attempts to start an exchange"""
LEFT = "it has left on purpose"
"""what the neighbours are told"""


@dataclass
class Departure:
    """A graceful exit: passes a worker's progress to its neighbours, until `done`."""

    context: Context
    exchanges: EdgeExchanges
    peers: Peers
    reached: list[int] = field(default_factory=list)
    """the neighbours with which the last exchange is complete"""
    _waiting: list[int] = field(default_factory=list)
    _end_s: float = math.inf
    _retry_s: float = math.inf
    _completed: int | None = None  # exchanges before the one with the first of `_waiting`
    _received_by: Callable[[], list[int] | None] | None = None

    def begin(
        self, within_s: float, received_by: Callable[[], list[int] | None] | None = None
    ) -> None:
        """Begin to leave. After `within_s` no further exchange is started.

        With `received_by`, there are no exchanges. It returns the neighbours that have this
        worker's changes, or None while these are in flight.
        """
        self._received_by = received_by
        self.context.is_leaving = True
        self._waiting = [*self.peers.neighbours]
        self._end_s = self.context.now_s + within_s
        self._retry_s = self.context.now_s

    @property
    def began(self) -> bool:
        return self.context.is_leaving

    @property
    def done(self) -> bool:
        return self.began and not self._waiting

    def poll(self) -> None:
        """Start the next exchange when the one before has ended."""
        if self.context.now_s >= self._end_s:
            self._waiting.clear()
        if not self._waiting or self.exchanges.open or self.context.now_s < self._retry_s:
            return
        if self._received_by is not None:
            self._retry_s = self.context.now_s + RETRY_S
            reached = self._received_by()
            if reached is not None:
                self.reached = reached
                self._waiting.clear()
            return
        if self._completed is not None and self.context.stats.completed > self._completed:
            self.reached.append(self._waiting.pop(0))
        self._completed = None
        peers = self.peers
        living = [each for each in peers.neighbours if peers[each].state == "alive"]
        while self._waiting and self._waiting[0] not in living:
            self._waiting.pop(0)
        if self._waiting:
            self._completed = self.context.stats.completed
            self.exchanges.start(peers[self._waiting[0]])
            self._retry_s = self.context.now_s + RETRY_S

    def next_s(self) -> float:
        """Return the time at which `poll` has to be called next."""
        if not self._waiting:
            return math.inf
        return self._end_s if self.exchanges.open else self._retry_s
