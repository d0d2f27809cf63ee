"""One worker's copy of the common model, its parameters next to it, and what its peers report."""

import math
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from statistics import median
from typing import Any

import msgspec

from decent.errors import ProtocolError
from decent.worker import jobs
from decent.worker.codes.coder import Changes, Coder, Request
from decent.worker.codes.tensors import Tensors
from decent.worker.codes.vectors import UNIT, SparseVector, Vector
from decent.worker.context import Context
from decent.worker.continuous.breaks import PeerOutages
from decent.worker.continuous.drift import DriftCorrection
from decent.worker.continuous.history import (
    OVERHEAD,
    StoredUpdate,
    UpdateHistory,
    history_capacity_bytes,
)
from decent.worker.continuous.own import HeldUpdate, OwnChanges
from decent.worker.continuous.screen import SAMPLES, OutlierScreen
from decent.worker.continuous.step_size import StepSize
from decent.worker.continuous.stripes import LEAST_COLLECTORS, Stripe, Stripes, StripeSum
from decent.worker.continuous.uplink import DelayMeter, LinkRate
from decent.worker.jobs import Code, Term
from decent.worker.peers.peer import Peer
from decent.worker.slots import Array, Slots
from decent.worker.wire import messages as m

ROOTS = 2**48
"""of common models with the same kind of `Pieces`"""


class Pieces(IntEnum):
    """The code for which a common model is divided, as its root tells.

    A run that an earlier version has begun keeps its pieces, because its updates refer to them.
    """

    SPARSE = 0
    DENSE = 1
    FACTORS = 2


@dataclass
class PeerState:
    """A peer, its latest status if it has sent one, and the link to it."""

    peer: Peer
    status: m.Status | None = None
    status_s: float = -math.inf  # when it was sent, by this worker's clock
    meter: DelayMeter = field(default_factory=DelayMeter)
    link: LinkRate = field(default_factory=LinkRate)
    proposals: dict[Stripe, int] = field(default_factory=dict)  # the `seq` of its latest ones
    is_ignored: bool = False  # its model is behind, or its history has forked

    @property
    def round_trip_s(self) -> float:
        return self.peer.least_round_trip_s


class Replica:
    """A worker's replica of the common model, kept in step with its local parameters."""

    def __init__(
        self,
        context: Context,
        slots: Slots,
        peers: Mapping[int, Peer],
        power: float,
        tensors: Tensors,
    ) -> None:
        self.context = context
        self.slots = slots
        self.workers = len(peers) + 1
        self.others = {number: PeerState(peer) for number, peer in peers.items()}
        self.coder = Coder(context, slots, tensors, signs_for_factors=False)
        self.has_dense_code = self.coder.has_dense_code
        self._divide(self._best_pieces)
        self.history = UpdateHistory.beginning_at(
            0, 0, self.workers, history_capacity_bytes(slots.values)
        )
        self.breaks = PeerOutages(context, self.workers)
        self.step_size = StepSize(self.workers, slots.values, power)
        self.drift = DriftCorrection()
        self.complete = False
        """whether there is a common model, and this worker has all of it"""
        self.is_beginning = False
        """whether the store is about to make the parameters the common model"""
        self._backlog = deque[tuple[int, int]]()  # job and size of updates that are to be added
        self._backlog_bytes = 0
        self.is_recovering = False
        """whether the common model is on its way to a peer's. The parameters do not follow it"""
        self.read_s = -math.inf
        """when a peer has last read from the common model"""
        self.came_late = False
        """whether the run had begun before this process"""
        self.version = 0
        """increases whenever the difference of the parameters to the common model is replaced"""

    def divide_model(self, pieces: Pieces) -> None:
        """Free the common model, divide it into pieces, and begin all that is kept by piece."""
        self.common.free()
        self._divide(pieces)

    def _divide(self, pieces: Pieces) -> None:
        context = self.context
        self.pieces = pieces
        least = context.limits.least_pieces if pieces else 0
        self.common = self.coder.divide(least, keeps_matrices_whole=pieces == Pieces.FACTORS)
        is_site = context.limits.sites is not None
        self.screen = OutlierScreen(context.me, len(self.common.spans), is_site)
        self.own = OwnChanges(self.common)
        self.stripes = Stripes(self.common, self.workers)

    @property
    def _best_pieces(self) -> Pieces:
        if self.coder.has_factors:
            return Pieces.FACTORS
        return Pieces.DENSE if self.has_dense_code else Pieces.SPARSE

    def use_pieces_of(self, root: int) -> None:
        """Take the pieces of the common model with this `root`, before that is loaded."""
        pieces = Pieces(min(self._best_pieces, max(0, root - 1) // ROOTS))
        if pieces != self.pieces:
            self.divide_model(pieces)

    @property
    def is_large(self) -> bool:
        """True if the run has enough workers for collectors."""
        return self.workers >= LEAST_COLLECTORS

    @property
    def live_peers(self) -> list[PeerState]:
        """The peers that answer."""
        return [other for other in self.others.values() if other.peer.state == "alive"]

    @property
    def peers_not_dead(self) -> list[PeerState]:
        """The peers that are not declared dead: alive, silent, or not connected yet."""
        return [other for other in self.others.values() if other.peer.state != "dead"]

    @property
    def can_send(self) -> bool:
        """True if this worker has the whole model and is not behind, so it may send updates."""
        return self.complete and not (self.is_recovering or self.context.staleness.is_behind)

    def statuses(self, same_root: bool = False) -> list[m.Status]:
        """Return the latest status message of each live peer that is not ignored.

        With `same_root`, skip peers whose common model began with other initial values.
        """
        found = [other.status for other in self.live_peers if other.status and not other.is_ignored]
        return [each for each in found if not same_root or each.root == self.history.root]

    def stop_counting(self, peer: int) -> None:
        """Go on without a peer, unless it is a site: nobody goes on without that."""
        other = self.others.get(peer)
        is_counted = other is not None and other.status is not None and not other.is_ignored
        if other and is_counted and self.context.limits.sites is None:
            other.is_ignored = True
            self.breaks.begin(other.peer, other.status, other.link.rate)

    def on_proposal(self, other: PeerState, proposal: m.Proposal, payload: Array) -> None:
        if not self.complete or proposal.root != self.history.root:
            return
        try:
            stripe = self.stripes.find_by_id(proposal.block)
            vector = self.stripes.decode(stripe, proposal.layers, payload)
        except ProtocolError as error:
            self.context.refuse(str(error))
            return
        if proposal.seq <= other.proposals.get(stripe, 0):
            self.context.stats.duplicates += 1
            return
        other.proposals[stripe] = proposal.seq
        self.collect(proposal.src, stripe, vector)

    def collect(self, origin: int, stripe: Stripe, proposal: SparseVector) -> None:
        """Add the proposal of worker `origin` to the sum of a stripe."""
        self.stripes.add(stripe, proposal, self.context.now_s)
        positions = proposal.positions + self.stripes.start(stripe)
        self.step_size.on_update(origin, positions, proposal.integers * UNIT)

    def decode(self, content: m.Content, payload: Array) -> Vector:
        """Decode an update. Raises ProtocolError if it is malformed."""
        if content.piece < len(self.common.spans):
            return self.coder.decode(content.piece, content.layers, payload)
        if isinstance(content.layers, int):
            raise ProtocolError("malformed update: a stripe of the model has no dense code")
        stripe = self.stripes.find_by_id(content.piece)
        vector = self.stripes.decode(stripe, content.layers, payload)
        return self.stripes.to_piece_indices(stripe, vector)

    def begin_history(self, generation: int) -> None:
        """Make this worker's parameters the common model."""
        self.own.clear()
        self.stripes.sums.clear()
        self.history = UpdateHistory.beginning_at(0, generation, self.workers, self.history.room)
        self.complete = False
        self.is_beginning = True
        self.version += 1

        def on_copied(check: int) -> None:
            root = 1 + (check + generation) % ROOTS + self.pieces * ROOTS
            room = self.history.room
            self.history = UpdateHistory.beginning_at(root, generation, self.workers, room)
            self.complete = True
            self.is_beginning = False
            self.start_again()

        self.coder.forget_zeros()
        self.common.copy_parameters(on_copied)

    def discard_common_model(self) -> None:
        """Discard this worker's copy of the common model, but keep its own parameters."""
        before = self.history
        self.history = UpdateHistory.beginning_at(0, before.generation, self.workers, before.room)
        self.own.clear()
        self.common.free()
        self.coder.forget_zeros()
        self.stripes.sums.clear()
        self.complete = False
        self.version += 1

    def take_back(self, worker: int, status: m.Status) -> bool:
        """Take the updates of `worker` that a peer lacks out of the common model.

        Return False if they are not kept any more, or if the earlier ones differ too.
        """
        count = status.counts[worker]
        if count < self.history.origins[worker].evicted_count:
            return False
        while self.history.origins[worker].count > count:
            content, payload = self.history.remove_latest(worker)
            self.common.apply(self._piece_of(content), [Term(self.decode(content, payload), -1)])
            self.context.keep_alive()
        self.version += 1
        origin = self.history.origins[worker]
        return origin.count < count or not status.checks or origin.check == status.checks[worker]

    def _piece_of(self, content: m.Content) -> int:
        is_collected = content.piece >= len(self.common.spans)
        return self.stripes.find_by_id(content.piece).piece if is_collected else content.piece

    def load_common_model(self) -> None:
        """Replace this worker's parameters by the common model."""
        self.own.clear()
        self.common.load()
        self.start_again()

    def measure_all(self, then: Callable[[Changes], None]) -> None:
        """Have the store measure the unsent changes of each piece."""
        request = Request(0, 0.0, 0, Code.NONE, SAMPLES)
        for piece in range(len(self.common.spans)):
            self.coder.measure(piece, request, then)

    def reset_outlier_baseline(self) -> None:
        """Make the current difference to the common model the baseline for outlier detection."""
        self.start_again()
        version = self.version

        def note(changes: Changes) -> None:
            if version == self.version:
                self.screen.note_unsent(changes.piece, changes.found.sample, changes.norm)

        self.measure_all(note)

    def start_again(self) -> None:
        """Reset the baseline for outlier detection to the current step."""
        self.screen.start_again(self.context.clock.steps)
        self.version += 1

    @property
    def is_backlogged(self) -> bool:
        """Whether further updates have to wait, because the script has made no step for long."""
        while self._backlog and self._backlog[0][0] <= self.context.jobs.done:
            self._backlog_bytes -= self._backlog.popleft()[1]
        return self._backlog_bytes > self.history.room

    def apply(self, entry: StoredUpdate, update: Vector, own_weight: float | None = None) -> None:
        """Add an update to the common model and to this worker's own parameters.

        If this worker has made it just now, `own_weight` is the factor of its own difference in
        it. Then that difference is taken out of the parameters too, unless it is held.
        """
        piece = self._piece_of(entry.content)
        self.history.append(entry)
        self.breaks.on_update()
        self._observe(entry, piece, update)
        if self.is_recovering or self.screen.holds:
            self.common.apply(piece, [Term(update, 1)])
        elif own_weight is not None:
            factor = 1 - 1 / own_weight
            if self._hold(entry, update, factor):
                self.own.apply(piece, [Term(update, 1)])
            else:
                self.common.apply(piece, [Term(update, 1, factor * UNIT, UNIT / own_weight)])
        elif replaced := self.own.take_replaced(piece, self.context.now_s):
            self.own.apply(piece, [Term(update, 1, UNIT), replaced.term])
        else:
            self.common.apply(piece, [Term(update, 1, UNIT)])
        if entry.content.origin != self.context.me:
            self._backlog.append((self.context.jobs.count, entry.payload.nbytes + OVERHEAD))
            self._backlog_bytes += self._backlog[-1][1]

    def _observe(self, entry: StoredUpdate, piece: int, update: Vector) -> None:
        """Show an update to the ledger, and to what estimates the step size."""
        content = entry.content
        check = self.history.origins[content.origin].check
        span = self.common.spans[piece]
        if isinstance(update, SparseVector):
            positions = update.positions + span.start
            values = UNIT * update.integers
        else:
            positions = self.step_size.positions_in(span)
            values = UNIT * update.at(positions - span.start)
        self.context.instrument.on_update(content, check, positions, values)
        if content.piece == piece:  # a collector's update has the changes of many workers
            self.step_size.on_update(content.origin, positions, values)

    # own changes that were sent, and are still in the parameters (see `own`)

    def _hold(self, entry: StoredUpdate, update: Vector, factor: float) -> bool:
        """Hold this worker's own `update` if those of peers are to come. Return whether it does."""
        context = self.context
        if self.drift.data_differ or factor >= 0:
            return False
        delays_s = [
            other.round_trip_s / 2 + other.meter.receipt.delay_s
            for other in self.live_peers
            if other.meter.receipt and other.status and other.status.stage == m.Stage.TRAINING
        ]
        if not delays_s:
            return False
        expected_s = context.now_s + min(median(delays_s), context.limits.silent_s)
        margin_s = context.clock.step_s / 2
        awaited = math.ceil(len(delays_s) / 2)
        window_s = expected_s - margin_s, expected_s + margin_s
        self.own.held.append(HeldUpdate(entry, update, factor, *window_s, awaited))
        return True

    # checkpoints

    def state(self) -> dict[str, Any]:
        """Return the state for a checkpoint. An unfinished model download is not saved."""
        return {
            "history": self.history.state() if self.complete else None,
            "common": self.common.read_now() if self.complete else [],
            "dense pieces": int(self.pieces),
            "forks": self.breaks.forks,
            "catches up": self.is_recovering,
            "usual": self.screen.usual,
            "ratio": self.step_size.ratio,
            "drifts": self.drift.is_wanted,
            "aside": self.context.jobs.result_of(jobs.ReadFeedback(self.common.number)),
            "proposed": [[piece, *vector] for piece, vector in self.own.proposed.items()],
            "held": [
                [msgspec.to_builtins(each.entry.content), each.entry.payload, each.factor]
                for each in self.own.held
            ],
            "sums": [[*stripe, each.values] for stripe, each in self.stripes.sums.items()],
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        self.divide_model(Pieces(state["dense pieces"]))
        self.breaks.forks = state["forks"]
        self.screen.usual = state["usual"]
        self.step_size.ratio = state["ratio"]
        self.drift.is_wanted |= state["drifts"]
        self.own.proposed = {piece: (at, values) for piece, at, values in state["proposed"]}
        for piece, offset, values in state["sums"]:
            self.stripes.sums[Stripe(piece, offset)] = StripeSum(values.copy(), -math.inf)
        for content, payload, factor in state["held"]:
            entry = StoredUpdate(msgspec.convert(content, m.Content), payload)
            self.own.held.append(HeldUpdate(entry, self.decode(*entry), factor))
        if state["history"] is not None:
            self.history = UpdateHistory.restored(state["history"], self.history.room)
            self.common.restore(state["common"])
            for piece, *fields in state["aside"]:
                self.context.jobs.add(jobs.WriteFeedback(self.common.number, piece, fields))
            for piece in {*self.own.proposed, *(each.piece for each in self.own.held)}:
                self.own.apply(piece)
            self.complete = True
            self.reset_outlier_baseline()
        else:
            self.own.clear()
