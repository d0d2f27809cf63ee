"""Let a peer that was lost for some minutes catch up by updates, and not by the whole model.

Its peers keep their updates for it. One that is alone makes so few that they last.

If both sides have trained in the meantime, each has counted its changes in full, and the sum would
go twice as far. So their parameters do not follow the other side's updates of that time. The
differences to the common model are then sent like any others, which averages the two sides.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from decent.worker.context import Context
from decent.worker.continuous.history import UpdateHistory
from decent.worker.peers.peer import Peer
from decent.worker.wire import messages as m

LONGEST_S = 300.0
"""for how long updates are kept for a peer that counts as dead"""
FILL = 0.8
"""the fraction of the history's capacity that a worker alone fills in `LONGEST_S`"""
LEAST_SHARE = 0.25
"""A side that has made less than this share of the other's steps has not trained, but slept."""
FEW_ROUNDS = 4
"""If at most this many rounds of a peer's updates are missing, others have relayed them."""


class PeerOutage(NamedTuple):
    """A peer's outage: when it was declared dead, and its last status message."""

    peer: Peer
    status: m.Status
    began_s: float
    own_steps: float  # of this worker, at about the time of that status
    rate: float | None  # of the link to it, in bytes per second


class PeerOutages:
    """The peers that one worker has lost, and that may return."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._breaks: dict[int, PeerOutage] = {}

    def begin(self, peer: Peer, status: m.Status, rate: float | None) -> None:
        """Note that a peer counts as dead."""
        context = self._context
        silent_steps = context.limits.dead_s / (context.clock.step_s or math.inf)
        own_steps = context.clock.steps - silent_steps
        self._breaks[peer.id] = PeerOutage(peer, status, context.now_s, own_steps, rate)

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

    def on_status(self, status: m.Status, history: UpdateHistory, pieces: int) -> None:
        """End a peer's outage when a status message arrives from it.

        Mark the updates made while both sides trained apart. `pieces` is the number of pieces in
        the model.
        """
        ended = self._breaks.pop(status.src, None)
        if ended is None or not ended.status.root == status.root == history.root:
            return
        steps = self._context.clock.steps - ended.own_steps, status.steps - ended.status.steps
        if min(steps) < LEAST_SHARE * max(steps):
            return
        for worker in (status.src, *self._breaks):
            origin = history.origins[worker]
            if status.counts[worker] > origin.count + FEW_ROUNDS * pieces:
                origin.apart_until = max(origin.apart_until, status.counts[worker])
