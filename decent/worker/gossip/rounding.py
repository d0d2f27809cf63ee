"""Choose z and the grid for a mean after gossip or continuous means (see `codes.grid`)."""

import copy
import math
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from decent.worker.codes.common import UNIT, CommonModel
from decent.worker.codes.grid import GridEncoding
from decent.worker.continuous.replica import Replica
from decent.worker.gossip.exchanges import EdgeGossip
from decent.worker.slots import Array
from decent.worker.wire import messages as m
from decent.worker.wire.messages import GROUP

FINE = 1 / 2, 1 / 32
"""the largest step, relative to the root mean squares of the distance to z and of the values. If
the distance was usually larger during training, as before a decay of the rate, that counts"""
COARSE = 6.0, 3 / 8
"""the same for a mean that would take long"""
FINE_BITS = 6
COSTLY, LONG_S, SLOW_STEPS = 0.05, 10.0, 2
"""A mean takes long if so many bits need this share of the training's time and these seconds, on a
link on which one bit takes more than these steps."""
WITHOUT_DISTANCE = 2**-10
"""replaces both while no edge has measured the distance; about the precision of float16"""
SLOW = 1 / 3
"""an edge is slow if it has had less than this share of the rounds of a worker's fastest one"""


@dataclass(frozen=True, eq=False, kw_only=True)
class EdgeEncoding(GridEncoding):
    """For a mean whose trees follow the edges of `gossip`, while that pauses."""

    gossip: EdgeGossip
    may_coarsen: bool = True

    def _z(self, peer: int, span: slice, agreed: int) -> Array:
        edge = self.gossip.edges.get(peer)
        if edge is None or not edge.model.z.pieces:
            return np.zeros(1)
        return _chunk_of(edge.model.z, span)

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
            return (FINE[1] if self._is_costly() else WITHOUT_DISTANCE) * _group_sizes(values)
        peer = max(usual, key=usual.__getitem__)
        distance = np.maximum(usual[peer], _group_sizes(values - self._z(peer, span, 0)))
        return _steps_within(COARSE if self._is_costly() else FINE, distance, values)

    def _is_costly(self) -> bool:
        context = self.gossip.context
        bit_s = self.gossip.signs_s()
        step_s = context.clock.step_s or math.inf
        is_slow = bit_s > SLOW_STEPS * step_s
        is_long = FINE_BITS * bit_s > max(LONG_S, COSTLY * context.clock.steps * step_s)
        return is_slow and is_long and self.may_coarsen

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
        encoded = replace(self, may_coarsen=False).encode(values, span, 0)
        if encoded is None:
            return values
        return self.payload_for(-1, encoded.values, span, encoded.payload, 0)


@dataclass(frozen=True, eq=False, kw_only=True)
class CommonEncoding(GridEncoding):
    """For a mean after continuous means. z is their common model, if all workers have the same."""

    replica: Replica

    @cached_property
    def _common(self) -> CommonModel:
        """The common model when the mean began. Its pieces are copied only if they change."""
        common = copy.copy(self.replica.common)
        common.pieces = self.replica.common.snapshot() if self.replica.complete else []
        return common

    @cached_property
    def checksum(self) -> int:
        if self.reference is not None or not self._common.pieces:
            return super().checksum
        checks = [m.checksum(each.astype(np.int64)) for each in self._common.pieces]
        return m.checksum(np.array(checks, np.uint64))

    def _z(self, peer: int, span: slice, agreed: int) -> Array:
        has_it = agreed and agreed == self.checksum and self._common.pieces
        return _chunk_of(self._common, span) if has_it else np.zeros(1)

    def _largest_steps(self, values: Array, span: slice) -> Array:
        if not self._common.pieces:
            return WITHOUT_DISTANCE * _group_sizes(values)
        return _steps_within(COARSE, _group_sizes(values - _chunk_of(self._common, span)), values)


def _chunk_of(model: CommonModel, span: slice) -> Array:
    piece = model.piece_at(span.start)
    start = model.spans[piece].start
    values: Array = model.pieces[piece][span.start - start : span.stop - start] * UNIT
    return values


def _steps_within(shares: tuple[float, float], distance: Array, values: Array) -> Array:
    steps: Array = np.minimum(shares[0] * distance, shares[1] * _group_sizes(values))
    return steps


def _group_sizes(values: Array) -> Array:
    """Return the root mean square of each group of values."""
    starts = np.arange(0, values.size, GROUP)
    counts = np.diff(starts, append=values.size)
    sizes: Array = np.sqrt(np.add.reduceat(values * values, starts) / counts)
    return sizes
