"""Keeps the ratio of exchanges to steps that DADAO's proof assumes.

A contact whose edge is busy waits for its turn. The next step waits until all contacts have begun,
and until the neighbours have nearly made as many steps, because the proof has one clock for all.
If that takes longer than a peer may be silent, the contacts are skipped and counted, and slow
neighbours are left behind.
"""

import math
from collections import Counter

from decent.worker.context import Context
from decent.worker.pairs.exchanges import PairExchanges
from decent.worker.peers.peer import Peers
from decent.worker.progress import ProgressTracker
from decent.worker.step_wait import StepWait
from decent.worker.wire import messages as m

MOST_SKIPPED = 0.1
"""the share of the contacts up to which the ratio counts as kept"""
LEAD = 1
"""steps by which a worker may be ahead of its neighbours"""


class RatioWait(StepWait):
    """The waits of a worker whose `pairs` have to keep up with its steps."""

    def __init__(
        self, context: Context, peers: Peers, progress: ProgressTracker, pairs: PairExchanges
    ) -> None:
        super().__init__(context, peers, progress)
        self.limit_s = context.limits.silent_s
        self._pairs = pairs
        self._until_s = math.inf
        pairs.queued = Counter()

    @property
    def share(self) -> float:
        return math.inf

    @property
    def is_open(self) -> bool:
        return self._until_s < math.inf

    @property
    def has_lost_ratio(self) -> bool:
        stats = self._context.stats
        return stats.skipped.total() > MOST_SKIPPED * (stats.started + stats.skipped.total())

    def hear(self, message: m.Stepped) -> None:
        self._told[message.src] = max(message.step or 0, self._told.get(message.src, 0))

    def on_step(self) -> None:
        self._offered = {*self._peers.neighbours}
        self.tell()
        self._until_s = min(self._until_s, self._context.now_s + self.limit_s)

    def next_s(self) -> float:
        return self._until_s

    def poll(self) -> None:
        if not self._progress.ended:
            self._pairs.start_queued()
        if not self.is_open:
            return
        if self._context.now_s >= self._until_s:
            self._pairs.skip_queued()
        elif self._pairs.queued or any(map(self._is_behind, self._connected(self._offered))):
            return
        self._until_s = math.inf
        self.mixed_step = self._context.clock.steps

    def _is_behind(self, peer: int) -> bool:
        report = self._progress.reports.get(peer)
        has_ended = report is not None and report.ended
        return not has_ended and self._told.get(peer, 0) < self._progress.step - LEAD
