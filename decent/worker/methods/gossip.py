"""The method `gossip`: exchanges in one bit, which `worker.gossip` implements."""

from __future__ import annotations

from decent.worker.continuous.shares import relative_weight
from decent.worker.gossip.exchanges import EdgeGossip
from decent.worker.gossip.rounding import EdgeEncoding
from decent.worker.means.reduction import TreeAllReduce
from decent.worker.methods.base import WorkerParts
from decent.worker.methods.whole import WholeModels


class GossipMethod(WholeModels):
    """Exchanges differences to a vector that the two ends of each edge share."""

    exchanges: EdgeGossip

    def __init__(self, parts: WorkerParts) -> None:
        gossip = EdgeGossip(parts.context, parts.mixer, parts.peers, self.weight, self._is_resting)
        super().__init__(parts, gossip, EdgeEncoding(gossip=gossip))

    def start(self) -> None:
        if not self.is_joining:
            self.exchanges.begin()

    def on_restored(self) -> None:
        super().on_restored()
        for peer in self.exchanges.edges:
            self.exchanges.repair(peer)

    def _weight_factor(self) -> float:
        return relative_weight(self.parts.progress, self.context.limits.weighs_by_speed)

    def _is_resting(self) -> bool:
        """Return whether this worker opens no exchange now."""
        has_ended = self.parts.progress.ended and not self.context.is_leaving
        return has_ended or self.is_joining or self.expects_restored or self.meetings.is_open

    def next_use(self, next_contact: float) -> float:
        return self.context.clock.steps + 1 if self.exchanges.has_work else next_contact

    def prepare_merge(self, merge: TreeAllReduce) -> None:
        super().prepare_merge(merge)
        merge.encoding = self.meetings.encoding
