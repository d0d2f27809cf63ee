"""Let a peer that was lost for some minutes recover by updates, and not by the whole model.

Its peers keep their updates for it. One that is alone makes so few that they last.

If both sides have trained in the meantime, each has counted its changes in full, and the sum would
go twice as far. So the two histories have *forked*, and never get each other's updates. The side
that is behind, or else the smaller one, takes its updates out of its common model again, and
recovers the other's. Unless it is behind it keeps its parameters. Their difference to the
common model is then sent like any other, which averages the two sides once, by their weights.
"""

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
        self._own_forks = 0  # also in histories that this worker has given up
        self.forks = [0] * workers
        """a version vector: how often each worker has gone on without a peer, in this history"""
        self.yields = 0
        """how often this worker has given up its history"""
        self.recovered_s = -math.inf
        """when it has last recovered from another"""

    def begin(self, peer: Peer, status: m.Status | None, rate: float | None) -> None:
        self._lost.add(peer.id)
        if status is not None:
            self._breaks[peer.id] = PeerOutage(peer, status, self._context.now_s, rate)

    def _recoverable_outages(self, history: UpdateHistory) -> list[PeerOutage]:
        """Return the outages whose peers can still recover from the buffered updates."""
        return [
            each
            for each in self._breaks.values()
            if self._context.now_s < each.began_s + LONGEST_S
            and not each.peer.gone
            and each.status.root == history.root
            and all(map(int.__le__, history.evicted_counts, each.status.counts))
        ]

    def awaited_counts(self, history: UpdateHistory) -> list[tuple[int, ...]]:
        """Return the update counts of each disconnected peer that can still recover."""
        return [each.status.counts for each in self._recoverable_outages(history)]

    def bytes_per_second(self, history: UpdateHistory) -> float:
        """Return the rate at which updates may be buffered while all peers are disconnected."""
        lasting = FILL * history.room / LONGEST_S
        rates = (min(lasting, each.rate or math.inf) for each in self._recoverable_outages(history))
        return min(rates, default=math.inf)

    def on_update(self) -> None:
        """Note that the common model has gone on, while the lost peers were not counted."""
        if self._lost:
            self._lost.clear()
            me = self._context.me
            self._own_forks = min(max(self._own_forks, self.forks[me]) + 1, LAST_VERSION)
            self.forks[me] = self._own_forks

    def on_status(self, status: m.Status) -> None:
        self._breaks.pop(status.src, None)
        self._lost.discard(status.src)

    def _sides(self, status: m.Status) -> tuple[list[int], list[int]]:
        """Return the workers with forks that only this history has, and only that of a peer."""
        pairs = [*enumerate(zip(self.forks, status.forks, strict=True))]
        here = [worker for worker, (ours, theirs) in pairs if ours > theirs]
        there = [worker for worker, (ours, theirs) in pairs if ours < theirs]
        return here, there

    def has_forked(self, status: m.Status) -> bool:
        """Return whether this history and that of a peer, which were apart, have both gone on."""
        return all(self._sides(status))

    def is_unaware(self, status: m.Status) -> bool:
        """Return whether this history has forks of which a peer does not know."""
        return bool(self._sides(status)[0])

    def has_to_yield(self, status: m.Status) -> bool:
        """Return whether a peer's history counts, of two that have forked."""
        here, there = self._sides(status)
        return (len(here), there) < (len(there), here)

    def merge(self, status: m.Status) -> None:
        """Note the forks of a peer that has the same history."""
        self.forks = [*map(max, self.forks, status.forks)]

    def adopt(self, status: m.Status) -> None:
        """Give up this history for that of a peer."""
        self.forks = [*status.forks]
        self.yields += 1
        self._lost.clear()
