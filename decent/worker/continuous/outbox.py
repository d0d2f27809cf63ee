"""Send model updates to peers, and track how long they keep the uplink busy."""

import math
from collections.abc import Mapping, Sequence

import numpy as np

from decent.worker.codes.coder import Coded
from decent.worker.codes.common import UNIT, WIDER
from decent.worker.codes.sparse import EncodedVector
from decent.worker.continuous.blocks import Stripe
from decent.worker.continuous.history import StoredUpdate
from decent.worker.continuous.replica import Replica
from decent.worker.slots import Array
from decent.worker.wire import messages as m
from decent.worker.wire.frames import largest_payload


class Outbox:
    """Sends one worker's updates to its peers, and tracks when the uplink is free again.

    A `rate` is in bytes per second for each peer. A `weight` is the factor that the worker's own
    changes have in what it sends.
    """

    def __init__(self, replica: Replica) -> None:
        self.limit = largest_payload(replica.context.limits.chunk, replica.slots.array.dtype)
        """the most bytes in a sparse payload"""
        if replica.has_dense_code:
            self.limit *= WIDER
        self.free_s = -math.inf
        """when the links will have carried the latest message"""
        self.sent_s: dict[tuple[int, int], float] = {}
        """when the updates that peers may lack were sent, by root and number"""
        self.is_paced = True
        """if not, a round's updates leave at once, and only its first measures the links"""
        self._replica = replica
        self._context = replica.context

    def send_update(
        self, piece: int, encoded: Coded | EncodedVector, weight: float, rate: float
    ) -> None:
        """Add changes of this worker to the common model, here and at all peers."""
        entry = self._next_entry(piece, encoded.layers, encoded.payload)
        self._replica.apply(entry, encoded.vector, weight)
        self._send_to_all(entry, rate)

    def send_sum(self, block: Stripe, encoded: EncodedVector, rate: float) -> None:
        """Add a block's aggregated updates to the common model, here and at all peers."""
        entry = self._next_entry(self._replica.blocks.id_of(block), encoded.layers, encoded.payload)
        self._replica.apply(entry, self._replica.blocks.to_piece_indices(block, encoded.vector))
        self._send_to_all(entry, rate)

    def send_to_collectors(
        self,
        proposals: Mapping[Stripe, EncodedVector],
        collectors: Sequence[int],
        weight: float,
        rate: float,
    ) -> None:
        """Send this worker's changes in each block to the worker that aggregates that block."""
        replica = self._replica
        context = self._context
        nbytes = 0
        for block, encoded in proposals.items():
            collector = replica.blocks.collector(block, collectors)
            if collector == context.me:
                replica.accumulate_block_update(context.me, block, encoded.vector)
                continue
            context.stats.proposals += 1
            context.send(
                collector,
                m.Proposal,
                encoded.payload,
                root=replica.history.root,
                seq=context.stats.proposals,
                block=replica.blocks.id_of(block),
                layers=encoded.layers,
            )
            nbytes += encoded.payload.nbytes
        self._reserve_uplink_time(nbytes, nbytes / (len(collectors) - 1) / rate)
        self._record_sent_changes(proposals, weight)

    def _record_sent_changes(
        self, proposals: Mapping[Stripe, EncodedVector], weight: float
    ) -> None:
        replica = self._replica
        vectors = [
            replica.blocks.to_piece_indices(block, each.vector) for block, each in proposals.items()
        ]
        positions = np.concatenate([each.positions for each in vectors])
        values = np.concatenate([each.integers for each in vectors]) * (UNIT / weight)
        order = np.argsort(positions)
        piece = next(iter(proposals)).piece
        replica.proposed[piece] = positions[order], values[order].astype(replica.slots.array.dtype)
        if piece in replica.aside:  # then the parameters have no own changes at all
            replica.subtract_sent_changes(piece)

    def _next_entry(self, piece: int, layers: m.Layers | int, payload: Array) -> StoredUpdate:
        me = self._context.me
        root = self._replica.history.root
        own = self._replica.history.origins[me]
        content = m.Content(root, me, own.count + 1, own.check, piece, layers)
        return StoredUpdate(content, payload)

    def _send_to_all(self, entry: StoredUpdate, rate: float) -> None:
        context = self._context
        content, payload = entry
        planned_s = min(m.LONGEST_S, payload.nbytes / rate)
        timing = None
        if self.is_paced or not content.piece:
            timing = m.Timing(context.now_s, planned_s, rate)
        receivers = self._replica.live_peers
        yields = self._replica.breaks.yields
        for other in receivers:
            context.send(
                other.peer.id, m.Update, payload, content=content, timing=timing, yields=yields
            )
        self._reserve_uplink_time(len(receivers) * payload.nbytes, planned_s)
        self.sent_s[content.root, content.number] = context.now_s
        while len(self.sent_s) > len(self._replica.history.origins[context.me].kept):
            del self.sent_s[next(iter(self.sent_s))]

    def _reserve_uplink_time(self, nbytes: int, planned_s: float) -> None:
        if self.is_paced:
            self.free_s = max(self.free_s, self._context.now_s - planned_s / 4) + planned_s
        self._context.stats.models_sent += nbytes / self._replica.slots.array[0].nbytes
