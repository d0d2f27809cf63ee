"""Choose z and the grid for a mean after gossip (see `codes.grid`)."""

import math
from dataclasses import dataclass, replace

import numpy as np

from decent.worker.codes.grid import GridEncoding
from decent.worker.codes.grid_steps import (
    COARSE,
    FINE,
    WITHOUT_DISTANCE,
    group_sizes,
    steps_within,
)
from decent.worker.gossip.choice import ROUND_TRIPS
from decent.worker.gossip.exchanges import EdgeGossip
from decent.worker.slots import Array
from decent.worker.wire import messages as m

FINE_BITS = 6
COSTLY, LONG_S, SLOW_STEPS = 0.05, 10.0, 2
"""A mean takes long if so many bits need this share of the training's time and these seconds, on a
link on which one bit takes more than these steps, and than as many rounds without payload."""
SLOW = 1 / 3
"""an edge is slow if it has had less than this share of the rounds of a worker's fastest one"""


@dataclass(frozen=True, eq=False, kw_only=True)
class EdgeEncoding(GridEncoding):
    """For a mean whose trees follow the edges of `gossip`, while that pauses."""

    gossip: EdgeGossip
    is_for_newcomer: bool = False

    def _z(self, peer: int, span: slice, agreed: int) -> Array:
        edge = self.gossip.edges.get(peer)
        pieces = edge.model.z.read() if edge else []
        if edge is None or len(pieces) < len(edge.model.z.spans):
            return np.zeros(1)
        return edge.model.z.values_in(pieces, span)

    def read_references(self) -> None:
        for edge in self.gossip.edges.values():
            edge.model.z.read()

    def _largest_steps(self, values: Array, span: slice) -> Array | None:
        is_free = self.gossip.context.has_free_link_to
        if all(map(is_free, self.gossip.peers.neighbours or self.gossip.peers)):
            return None
        usual = {
            peer: edge.model.usual_distance(edge.model.z.piece_at(span.start))
            for peer, edge in self.gossip.edges.items()
            if edge.peer.state != "dead" and not is_free(peer) and edge.model.is_settled
        }
        if not usual:
            return (FINE[1] if self._is_costly() else WITHOUT_DISTANCE) * group_sizes(values)
        peer = max(usual, key=usual.__getitem__)
        distance = np.array(usual[peer])
        if not self.is_for_newcomer:  # for which gossip goes on, so z stays in the store
            distance = np.maximum(distance, group_sizes(values - self._z(peer, span, 0)))
        return steps_within(COARSE if self._is_costly() else FINE, distance, values)

    def _is_costly(self) -> bool:
        context = self.gossip.context
        bit_s = self.gossip.signs_s()
        step_s = context.clock.step_s or math.inf
        # Jitter looks like time on the link, but fewer bits would not shorten it.
        peers = [edge.peer for edge in self.gossip.edges.values() if edge.peer.state != "dead"]
        round_s = ROUND_TRIPS * max((peer.pulse.mean_s or 0.0 for peer in peers), default=0.0)
        is_slow = bit_s > SLOW_STEPS * max(step_s, round_s)
        is_long = FINE_BITS * bit_s > max(LONG_S, COSTLY * context.clock.steps * step_s)
        return is_slow and is_long and not self.is_for_newcomer

    def _on_other_z(self, peer: int) -> None:
        if peer in self.gossip.edges:
            self.gossip.repair(peer)

    def slow_edges(self) -> list[m.Pair]:
        # An edge that began later has had fewer rounds, however fast it is.
        edges = {k: edge for k, edge in self.gossip.edges.items() if not edge.model.generation}
        most = max((edge.round for edge in edges.values()), default=0)
        me = self.gossip.context.me
        slow = [peer for peer, edge in edges.items() if edge.round < SLOW * most]
        slow += [peer for peer, edge in self.gossip.edges.items() if not edge.model.is_settled]
        return [(min(me, peer), max(me, peer)) for peer in slow]

    def for_newcomer(self, chunk: int) -> Array:
        """Return a chunk of this worker's model for one that has no z: encoded, or the values."""
        span = self.gossip.slots.slice_of(chunk)
        values: Array = self.gossip.slots.array[0, span].copy()
        encoded = replace(self, is_for_newcomer=True).encode(values, span, 0)
        if encoded is None:
            return values
        return self.payload_for(-1, encoded.values, span, encoded.payload, 0)
