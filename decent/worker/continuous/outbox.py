"""Encode updates and send them to peers, and track how long they keep the uplink busy."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial

import numpy as np

from decent.worker.codes import sparse
from decent.worker.codes.common import LARGEST, UNIT
from decent.worker.codes.dense import Changes, DenseVector
from decent.worker.codes.vectors import Coded, SparseVector, Vector
from decent.worker.continuous.budget import SendBudget
from decent.worker.continuous.history import StoredUpdate
from decent.worker.continuous.replica import Replica
from decent.worker.continuous.stripes import Stripe
from decent.worker.deferred import Action
from decent.worker.slots import Array
from decent.worker.step_wait import StepWait
from decent.worker.wire import messages as m

GRACE_S = 0.5
"""no update is sent while a peer lacks one for two rounds, two round trips and this time"""


@dataclass
class SendRound:
    """One pass that sends an update for each model piece, begun after `steps` local steps."""

    steps: int
    seconds: float
    began_s: float
    length: int  # local steps since the round before
    collectors: list[int]  # none if it goes straight to all peers
    bits: int = 0  # for each value in the dense code; 0 in a sparse round
    factor_bits: float = 0.0  # for each value, in a round in factors
    piece: int = 0
    share: float = 1.0  # of the values that it sends, or that the sparse code would in its bits
    found: float = 0.0  # the squared norm of the changes from which it has sent
    left: float = 0.0  # the squared norm of what it has not sent
    norm: float = 0.0  # the squared norm of the common model

    @property
    def interval(self) -> float:
        """The local steps from one update of a value to the next, in rounds like this one."""
        return self.length / self.share


class Outbox:
    """Encodes one worker's updates and sends them, and tracks when the uplink is free again.

    Encoding may be slow, so it holds no lock: it returns the action that sends, or else None. A
    `rate` is in bytes per second for each peer. A `weight` is the factor that the worker's own
    changes have in what it sends.
    """

    def __init__(self, replica: Replica, budget: SendBudget, wait: StepWait) -> None:
        self.free_s = -math.inf
        """when the links will have carried the latest message"""
        self.sent_s: dict[tuple[int, int], float] = {}
        """when the updates that peers may lack were sent, by root and number"""
        self.is_paced = True
        """if not, a round's updates leave at once, and only its first measures the links"""
        self._replica = replica
        self._context = replica.context
        self._budget = budget
        self._wait = wait

    @property
    def hurried_bits(self) -> int:
        return 2 if self._wait.has_spare_time else 1

    def encode_dense(self, round: SendRound, changes: Changes, weight: float) -> Action | None:
        """Encode all `changes` in signs or factors, if these are to be used.

        The error is not written out, which saves a pass over memory.
        """
        if not (round.bits or round.factor_bits):
            return None
        replica = self._replica
        rate = self._budget.bytes_per_second(round.seconds)
        link_bits = 8 * rate * round.seconds / replica.slots.values  # may have fallen in this round
        if round.bits and link_bits < 1 / 2 and self.is_paced:
            return None
        unit = UNIT / weight
        bits = round.bits or min(round.factor_bits, link_bits)
        coded = replica.coder.encode(round.piece, changes, bits, unit)
        if coded is None:
            return None
        error = math.sqrt(coded.left) * changes.norm

        def send() -> None:
            replica.screen.note_dense_error(round.piece, changes.values, coded.vector, unit, error)
            round.left += error**2
            if isinstance(coded.vector, DenseVector):  # factors send some of every value
                round.share = sparse.density_for_bits(coded.vector.bits)
            if round.piece in replica.own.aside:  # then what is sent has to leave its buffer
                replica.own.return_sent(round.piece, coded.vector, unit)
            self._broadcast(round.piece, coded, rate, weight)
            if round.factor_bits:
                self._context.stats.count_factors(changes.values.size, coded.payload.nbytes)
            done = replica.common.spans[round.piece].stop / replica.slots.values
            affordable_s = round.began_s + done * self._budget.work_s(round.factor_bits)
            if self.is_paced:
                self.free_s = max(self.free_s, affordable_s)

        return send

    def encode_sparse(
        self, round: SendRound, difference: Array, weight: float, sends_sums: bool
    ) -> Action | None:
        """Take the largest values out of `difference`, for all peers or for the collectors."""
        rate = self._budget.bytes_per_second(round.seconds)
        if round.collectors:
            return self._encode_proposals(round, difference, weight, rate)
        round.share = self.broadcast_share(rate, round.seconds, difference.size, sends_sums)
        coded = self._take_largest(difference, round.share, UNIT / weight)
        return coded and partial(self._broadcast, round.piece, coded, rate, weight)

    def broadcast_share(self, rate: float, round_s: float, size: int, sends_sums: bool) -> float:
        """Return the share of a piece's `size` values that a sparse round can send to all."""
        if not self.is_paced:
            return sparse.density_for_bits(self.hurried_bits)
        if sends_sums:  # which need the other half
            rate /= 2
        return self._budget.broadcast_density(rate, round_s, size)

    def _take_largest(self, values: Array, share: float, unit: float) -> Coded[SparseVector] | None:
        coded = self._replica.coder.encode_largest(values, share, unit, self._budget.limit)
        if coded is not None:
            coded.vector.add_to(values, -unit)
        return coded

    def _encode_proposals(
        self, round: SendRound, difference: Array, weight: float, rate: float
    ) -> Action | None:
        stripes = self._replica.stripes
        for_each = self._replica.slots.values / len(round.collectors)
        round.share = self._budget.stripe_density(rate, round.seconds, for_each)
        proposals = {}
        for stripe in stripes.of_piece(round.piece):
            values = difference[stripe.offset :: stripes.per_piece]
            if coded := self._take_largest(values, round.share, UNIT / weight):
                proposals[stripe] = coded
        return partial(self._propose, round, proposals, weight, rate) if proposals else None

    def _propose(
        self,
        round: SendRound,
        proposals: Mapping[Stripe, Coded[SparseVector]],
        weight: float,
        rate: float,
    ) -> None:
        """Send this worker's changes in each stripe to its collector, and remember them."""
        replica = self._replica
        context = self._context
        stripes = replica.stripes
        nbytes = 0
        for stripe, coded in proposals.items():
            collector = stripes.collector(stripe, round.collectors)
            if collector == context.me:
                replica.collect(context.me, stripe, coded.vector)
                continue
            context.stats.proposals += 1
            context.send(
                collector,
                m.Proposal,
                coded.payload,
                root=replica.history.root,
                seq=context.stats.proposals,
                block=stripes.id_of(stripe),
                layers=coded.layers,
            )
            nbytes += coded.payload.nbytes
        self._reserve_uplink_time(nbytes, nbytes / (len(round.collectors) - 1) / rate)

        vectors = [stripes.to_piece_indices(key, each.vector) for key, each in proposals.items()]
        positions = np.concatenate([each.positions for each in vectors])
        values = np.concatenate([each.integers for each in vectors]) * (UNIT / weight)
        order = np.argsort(positions)
        values = values[order].astype(replica.slots.array.dtype)
        replica.own.proposed[round.piece] = positions[order], values
        if round.piece in replica.own.aside:  # then the parameters have no own changes at all
            replica.own.subtract_proposed(round.piece)

    def send_sum(self, round_s: float) -> None:
        """Broadcast the largest values of the next stripe's sum, as one of a round's updates."""
        stripes = self._replica.stripes
        stripe, total = next(iter(stripes.sums.items()))
        rate = self._budget.bytes_per_second(round_s)
        values = sum(each.values.size for each in stripes.sums.values())
        share = self._budget.stripe_density(rate, round_s, values)
        np.clip(total.values, -LARGEST, LARGEST, out=total.values)
        coded = self._replica.coder.encode_largest(total.values, share, UNIT, self._budget.limit)
        due_s = max(total.due_s + round_s, self._context.now_s + round_s / 2)
        stripes.subtract(stripe, coded and coded.vector, due_s)
        if coded is not None:
            in_piece = coded._replace(vector=stripes.to_piece_indices(stripe, coded.vector))
            self._broadcast(stripes.id_of(stripe), in_piece, rate)

    def _broadcast[V: Vector](
        self, piece: int, coded: Coded[V], rate: float, weight: float | None = None
    ) -> None:
        """Add an update to the common model, here and at all peers. A sum has no `weight`."""
        context = self._context
        history = self._replica.history
        own = history.origins[context.me]
        content = m.Content(history.root, context.me, own.count + 1, own.check, piece, coded.layers)
        payload = coded.payload
        self._replica.apply(StoredUpdate(content, payload), coded.vector, weight)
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
        while len(self.sent_s) > len(own.kept):
            del self.sent_s[next(iter(self.sent_s))]

    def _reserve_uplink_time(self, nbytes: int, planned_s: float) -> None:
        if self.is_paced:
            self.free_s = max(self.free_s, self._context.now_s - planned_s / 4) + planned_s
        self._context.stats.models_sent += nbytes / self._replica.slots.array[0].nbytes
