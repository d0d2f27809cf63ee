"""Let a peer that was lost for some minutes catch up by updates, and not by the whole model.

Its peers keep their updates for it. One that is alone makes so few that they last.

If both sides have trained in the meantime, each has counted its changes in full, and the sum would
go twice as far. So the two histories have *forked*, and never get each other's updates. The side
that is behind, or else the smaller one, takes its updates out of its common model again, and
catches up with the other's. Unless it is behind it keeps its parameters. Their difference to the
common model is then sent like any other, which averages the two sides once, by their weights.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from decent.worker.context import Context
from decent.worker.continuous.history import UpdateHistory
from decent.worker.peers.members import LAST_VERSION
from decent.worker.peers.peer import Peer
from decent.worker.wire import messages as m

LONGEST_S = 300.0
"""for how long updates are kept for a peer that counts as dead"""
FILL = 0.8
"""the fraction of the history's capacity that a worker alone fills in `LONGEST_S`"""


class PeerOutage(NamedTuple):
    """A peer's outage: when it was declared dead, and its last status message."""

    peer: Peer
    status: m.Status
    began_s: float
    rate: float | None  # of the link to it, in bytes per second


class PeerOutages:
    """The peers that one worker has lost, and that may return."""

    def __init__(self, context: Context, workers: int) -> None:
        self._context = context
        self._breaks: dict[int, PeerOutage] = {}
        self._lost: set[int] = set()  # since the latest update
        self.absences = [0] * workers
        """how often this history has gone on without each worker"""

    def begin(self, peer: Peer, status: m.Status | None, rate: float | None) -> None:
        """Note that a peer counts as dead."""
        self._lost.add(peer.id)
        if status is not None:
            self._breaks[peer.id] = PeerOutage(peer, status, self._context.now_s, rate)

    def _recoverable_outages(self, history: UpdateHistory) -> list[PeerOutage]:
        """Return the outages whose peers can still catch up from the buffered updates."""
        return [
            each
            for each in self._breaks.values()
            if self._context.now_s < each.began_s + LONGEST_S
            and not each.peer.gone
            and each.status.root == history.root
            and all(map(int.__le__, history.evicted_counts, each.status.counts))
        ]

    def awaited_counts(self, history: UpdateHistory) -> list[tuple[int, ...]]:
        """Return the update counts of each disconnected peer that can still catch up."""
        return [each.status.counts for each in self._recoverable_outages(history)]

    def bytes_per_second(self, history: UpdateHistory) -> float:
        """Return the rate at which updates may be buffered while all peers are disconnected."""
        lasting = FILL * history.room / LONGEST_S
        rates = (min(lasting, each.rate or math.inf) for each in self._recoverable_outages(history))
        return min(rates, default=math.inf)

    def on_update(self) -> None:
        """Note that the common model has gone on, while the lost peers were not counted."""
        while self._lost:
            self.count_absence(self._lost.pop())

    def count_absence(self, worker: int) -> None:
        self.absences[worker] = min(self.absences[worker] + 1, LAST_VERSION)

    def on_status(self, status: m.Status) -> None:
        """End a peer's outage, because its status has arrived."""
        self._breaks.pop(status.src, None)
        self._lost.discard(status.src)

    def left_out_by(self, status: m.Status) -> list[int]:
        """Return the workers that a peer's history has gone on without, unknown to this one."""
        return [k for k, count in enumerate(status.absences) if count > self.absences[k]]

    def _left_out_here(self, status: m.Status) -> list[int]:
        return [k for k, count in enumerate(status.absences) if count < self.absences[k]]

    def has_forked(self, status: m.Status) -> bool:
        """Return whether this history and a peer's have gone on without each other's workers."""
        if status.absences == tuple(self.absences):
            return False
        there = self.left_out_by(status)
        here = self._left_out_here(status)
        return bool(there and here) and (self._context.me in there or status.src in here)

    def has_to_yield(self, status: m.Status) -> bool:
        """Return whether a peer's history counts, of two that have forked."""
        there = self.left_out_by(status)
        here = self._left_out_here(status)
        return (len(there), here) < (len(here), there)

    @property
    def own_absences(self) -> int:
        return self.absences[self._context.me]

    def merge(self, status: m.Status) -> None:
        """Note the absences of a peer that has the same history."""
        self.absences = [*map(max, self.absences, status.absences)]

    def adopt(self, status: m.Status) -> None:
        """Give up this history for that of a peer."""
        own = self.own_absences
        self.absences = [*status.absences]
        self.absences[self._context.me] = max(own, self.own_absences)
        self._lost.clear()
