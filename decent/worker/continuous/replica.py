"""One worker's copy of the common model, its parameters next to it, and what its peers report."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field

import numpy as np

from decent.worker.context import Context
from decent.worker.continuous import sparse
from decent.worker.continuous.blocks import LEAST_COLLECTORS, Block, BlockSums, ModelBlocks
from decent.worker.continuous.breaks import PeerOutages
from decent.worker.continuous.common import UNIT, CommonModel
from decent.worker.continuous.drift import LOOK_AHEAD, ClientDriftDetector, ErrorFeedback
from decent.worker.continuous.history import StoredUpdate, UpdateHistory, history_capacity_bytes
from decent.worker.continuous.screen import OutlierScreen
from decent.worker.continuous.sparse import SparseVector
from decent.worker.continuous.step_size import StepSize
from decent.worker.continuous.uplink import DelayMeter, LinkRate
from decent.worker.peers.peer import Peer
from decent.worker.slots import Array, Slots
from decent.worker.wire import messages as m


@dataclass
class PeerState:
    """A peer, its latest status if it has sent one, and the link to it."""

    peer: Peer
    status: m.Status | None = None
    status_s: float = -math.inf  # when it was sent, by this worker's clock
    meter: DelayMeter = field(default_factory=DelayMeter)
    link: LinkRate = field(default_factory=LinkRate)
    proposals: dict[Block, int] = field(default_factory=dict)  # the `seq` of its latest ones

    @property
    def round_trip_s(self) -> float:
        """The round trip of a small message."""
        return min(self.peer.pulse.least_s, self.peer.round_trip.least_s, 1.0)


class Replica:
    """A worker's replica of the common model, kept in step with its local parameters.

    Call the methods that change either only while holding the state's lock.
    """

    def __init__(
        self, context: Context, slots: Slots, peers: Mapping[int, Peer], power: float
    ) -> None:
        self.context = context
        self.slots = slots
        self.workers = len(peers) + 1
        self.others = {number: PeerState(peer) for number, peer in peers.items()}
        self.common = CommonModel(slots)
        self.history = UpdateHistory.beginning_at(
            0, 0, self.workers, history_capacity_bytes(slots.values)
        )
        self.screen = OutlierScreen(
            context.me, len(self.common.spans), context.limits.allows_for_delays
        )
        self.breaks = PeerOutages(context)
        self.step_size = StepSize(self.workers, slots.values, power)
        self.drift = ClientDriftDetector(self.workers, slots.values)
        self.aside: dict[int, ErrorFeedback] = {}
        """by piece, changes of this worker that are not in its parameters"""
        self.blocks = ModelBlocks(self.common, self.workers)
        self.sums = BlockSums(self.blocks)
        self.proposed: dict[int, tuple[Array, Array]] = {}
        """by piece, the positions and values of this worker's latest proposals"""
        self.is_large = context.limits.has_collectors and self.workers >= LEAST_COLLECTORS
        """whether the run has enough workers for collectors"""
        self.complete = False
        """whether there is a common model, and this worker has all of it"""
        self.read_s = -math.inf
        """when a peer has last read from the common model"""
        self.came_late = False
        """whether the run had begun before this process"""
        self.version = 0
        """increases whenever the difference of the parameters to the common model is replaced"""

    @property
    def live_peers(self) -> list[PeerState]:
        """The peers that answer."""
        return [other for other in self.others.values() if other.peer.state == "alive"]

    @property
    def peers_not_dead(self) -> list[PeerState]:
        """The peers that are not declared dead: alive, silent, or not connected yet."""
        return [other for other in self.others.values() if other.peer.state != "dead"]

    def statuses(self, same_root: bool = False) -> list[m.Status]:
        """Return the latest status message of each live peer.

        With `same_root`, skip peers whose common model began with other initial values.
        """
        found = [other.status for other in self.live_peers if other.status is not None]
        return [each for each in found if not same_root or each.root == self.history.root]

    def unsent_changes(self, piece: int) -> tuple[Array, float]:
        """Return a model piece's unsent changes, and the norm of its shared parameters."""
        difference, norm = self.common.difference(piece)
        if piece in self.aside:
            difference += self.aside[piece].total
        if piece in self.proposed:
            positions, values = self.proposed[piece]
            difference[positions] -= values
        return difference, norm

    def subtract_sent_changes(self, piece: int) -> None:
        """Subtract from the parameters the changes that were last sent to aggregating workers.

        They stay there for a round, about until the collectors' updates come. Otherwise this worker
        would make the same steps again, and training would oscillate.
        """
        if piece in self.proposed:
            positions, values = self.proposed.pop(piece)
            self.slots.add_sparse(positions + self.common.spans[piece].start, -values)

    def accumulate_block_update(self, origin: int, block: Block, proposal: SparseVector) -> None:
        """Accumulate the update that worker `origin` sent for a block that is aggregated here."""
        self.sums.add(block, proposal, self.context.now_s)
        positions = proposal.positions + self.blocks.start(block)
        self._note_changes(origin, positions, proposal.integers * UNIT)

    def _note_changes(self, origin: int, positions: Array, values: Array) -> None:
        self.step_size.on_update(origin, positions, values)
        self.drift.on_update(origin, positions, values)

    def decode(self, content: m.Content, payload: Array) -> SparseVector:
        """Decode an update into a sparse vector. Raises ProtocolError if it is malformed."""
        if content.piece < len(self.common.spans):
            return sparse.decode(content.layers, payload, self.common.size(content.piece))
        block = self.blocks.find_by_id(content.piece)
        return self.blocks.to_piece_indices(
            block, self.blocks.decode(block, content.layers, payload)
        )

    def set_aside(self, piece: int, aside: ErrorFeedback | None, cut: Array | float = 0.0) -> None:
        """Replace the error-feedback buffer of the model piece `piece` with `aside`.

        The old buffer is added back to the parameters, and the new one is subtracted. The clipped
        changes `cut` are subtracted permanently.
        """
        before = self.aside.pop(piece, None)
        if before is None and aside is None:
            return
        values = self.slots.array[0, self.common.spans[piece]] - cut
        if before is not None:
            values += before.total
        if aside is not None:
            values -= aside.total
            self.aside[piece] = aside
        self.slots.assign(self.common.chunks[piece], values)

    def begin_history(self, generation: int) -> None:
        """Make this worker's parameters the common model."""
        self.aside.clear()
        self.proposed.clear()
        self.sums.of_block.clear()
        self.common.copy_from(self.slots.array[0], self.context.keep_alive)
        checks = np.array([m.checksum(piece) for piece in self.common.pieces], np.uint64)
        root = 1 + (m.checksum(checks) + generation) % 2**48
        self.history = UpdateHistory.beginning_at(root, generation, self.workers, self.history.room)
        self.complete = True
        self.start_again()

    def discard_common_model(self) -> None:
        """Discard this worker's copy of the common model, but keep its own parameters."""
        before = self.history
        self.history = UpdateHistory.beginning_at(0, before.generation, self.workers, before.room)
        self.common.pieces = []
        self.sums.of_block.clear()
        self.complete = False
        self.version += 1

    def load_common_model(self) -> None:
        """Replace this worker's parameters by the common model."""
        self.aside.clear()
        self.proposed.clear()
        for piece, chunks in enumerate(self.common.chunks):
            self.context.keep_alive()
            self.slots.assign(chunks, self.common.values(piece))
        self.start_again()

    def reset_outlier_baseline(self) -> None:
        """Make the current difference to the common model the baseline for outlier detection."""
        self.start_again()
        for piece in range(len(self.common.spans)):
            self.context.keep_alive()
            self.screen.note_unsent(piece, self.unsent_changes(piece)[0])

    def start_again(self) -> None:
        """Reset the baseline for outlier detection to the current step."""
        chunks = range(self.common.chunks[-1].stop)
        self.screen.start_again(self.context.handover.steps_in(chunks, self.context.clock.steps))
        self.version += 1

    def apply(
        self, entry: StoredUpdate, update: SparseVector, own_weight: float | None = None
    ) -> None:
        """Add a sparse update to the common model and to this worker's own parameters.

        If this worker has made it just now, `own_weight` is the factor of its own difference in
        it. Then that difference is taken out of the parameters too. They do not follow an update
        that was made during a break (see `breaks`).
        """
        piece = entry.content.piece
        is_collected = piece >= len(self.common.spans)
        if is_collected:
            piece = self.blocks.find_by_id(piece).piece
        self.common.add(piece, update)
        self.history.append(entry)
        positions = update.positions + self.common.spans[piece].start
        values = update.integers.astype(self.slots.array.dtype)
        values *= UNIT
        self.context.instrument.on_update(entry.content, entry.check, positions, values)
        if not is_collected:  # such an update has the changes of many workers
            self._note_changes(entry.content.origin, positions, values)
        factor = 1.0 if own_weight is None else 1 - 1 / own_weight
        if entry.content.number <= self.history.origins[entry.content.origin].apart_until:
            self.screen.note_unsent(piece, self.unsent_changes(piece)[0])
            self.version += 1
        elif not self.screen.holds:
            if piece in self.aside:
                self.aside[piece].offset[update.positions] -= LOOK_AHEAD * values
                factor += LOOK_AHEAD
            values *= factor
            self.slots.add_sparse(positions, values)
