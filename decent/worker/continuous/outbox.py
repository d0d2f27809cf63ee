"""Encode updates and send them to peers, and track how long they keep the uplink busy."""

import math
from collections import deque
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from decent.worker.codes import sparse
from decent.worker.codes.coder import IN_FACTORS, Changes, Request
from decent.worker.codes.vectors import LARGEST, UNIT, Coded, DenseVector, SparseVector
from decent.worker.continuous.budget import SendBudget
from decent.worker.continuous.history import StoredUpdate
from decent.worker.continuous.replica import Replica
from decent.worker.continuous.screen import SAMPLES
from decent.worker.continuous.stripes import Stripe
from decent.worker.jobs import Code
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
    rate: float = 0.0  # for which the latest piece was asked
    asked: int = 0  # the pieces that the store was asked to encode
    done: int = 0  # the pieces that were sent
    share: float = 1.0  # of the values that it sends, or that the sparse code would in its bits
    found: float = 0.0  # the squared norm of the changes from which it has sent
    left: float = 0.0  # the squared norm of what it has not sent
    norm: float = 0.0  # the squared norm of the common model

    @property
    def interval(self) -> float:
        """The local steps from one update of a value to the next, in rounds like this one."""
        return self.length / self.share


class _Unsent(NamedTuple):
    """An update that the common model has, and that leaves at `due_s`."""

    due_s: float
    entry: StoredUpdate
    rate: float
    yields: int


class Outbox:
    """Sends one worker's updates at the pace of its links, and tracks when these are free again.

    The store encodes a whole step's pieces at once, so some of them wait here. A `rate` is in bytes
    per second for each peer. A `weight` is the factor that the worker's own changes have in what it
    sends.
    """

    def __init__(self, replica: Replica, budget: SendBudget, wait: StepWait) -> None:
        self.free_s = -math.inf
        """when the links will have carried the latest message"""
        self._unsent = deque[_Unsent]()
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

    def request_for(self, round: SendRound, size: int, sends_sums: bool) -> Request:
        """Return the code in which a piece of this `size` is to be sent."""
        budget = self._budget
        values = self._replica.slots.values
        round.rate = rate = budget.bytes_per_second(round.seconds)
        link_bits = 8 * rate * round.seconds / values  # may have fallen in this round
        bits = round.bits or min(round.factor_bits, link_bits)
        if round.bits and link_bits < 1 / 2 and self.is_paced:
            bits = 0
        if round.collectors:
            share = budget.stripe_density(rate, round.seconds, values / len(round.collectors))
        else:
            share = self.broadcast_share(rate, round.seconds, size, sends_sums)
        return Request(bits, share, budget.limit, sampled=SAMPLES)

    def send(self, round: SendRound, changes: Changes, coded: Coded, weight: float) -> None:
        """Send a piece's changes to all peers."""
        rate = self._rate_of(round)
        if isinstance(coded.vector, DenseVector):  # factors send some of every value
            round.share = sparse.density_for_bits(coded.vector.bits)
        elif changes.job.code is Code.LARGEST:
            round.share = changes.request.share
        if coded.layers == IN_FACTORS:
            self._context.stats.count_factors(changes.size, coded.payload.nbytes)
        self._broadcast(changes.piece, coded, rate, weight)

    def _rate_of(self, round: SendRound) -> float:
        """A rate that has fallen since a piece was asked for would hold up all later ones."""
        return max(round.rate, self._budget.bytes_per_second(round.seconds))

    def broadcast_share(self, rate: float, round_s: float, size: int, sends_sums: bool) -> float:
        """Return the share of a piece's `size` values that a sparse round can send to all."""
        if not self.is_paced:
            return sparse.density_for_bits(self.hurried_bits)
        if sends_sums:  # which need the other half
            rate /= 2
        return self._budget.broadcast_density(rate, round_s, size)

    def propose(self, round: SendRound, changes: Changes, weight: float) -> Coded | None:
        """Send the largest changes in each stripe to its collector. Return them as one vector."""
        replica = self._replica
        stripes = replica.stripes
        round.share = changes.request.share
        unit = UNIT / weight
        positions, values = changes.largest
        places, offsets = np.divmod(positions, stripes.per_piece)
        integers = np.zeros(positions.size, np.int64)
        nbytes = 0
        for stripe in stripes.of_piece(changes.piece):
            own = np.flatnonzero(offsets == stripe.offset)
            size = stripes.size(stripe)
            coded = sparse.encode_largest(places[own], values[own], size, unit, self._budget.limit)
            if coded is not None:
                integers[own] = coded.vector.at(places[own])
                nbytes += self._send_proposal(stripe, coded, round.collectors)
        if not integers.any():
            return None
        rate = self._rate_of(round)
        self._reserve_uplink_time(nbytes, nbytes / (len(round.collectors) - 1) / rate)
        sent = integers * unit
        replica.own.proposed[changes.piece] = positions, sent.astype(values.dtype)
        if changes.job.set_aside:  # then the parameters have no own changes at all
            replica.own.subtract_proposed(changes.piece)
        else:
            replica.own.apply(changes.piece)
        removed = float(sent @ (2 * values - sent))
        return Coded((), np.zeros(0, np.uint8), SparseVector(positions, integers), removed)

    def _send_proposal(self, stripe: Stripe, coded: Coded, collectors: list[int]) -> int:
        """Give a proposal to the collector of its stripe. Return the bytes that this has sent."""
        replica = self._replica
        context = self._context
        collector = replica.stripes.collector(stripe, collectors)
        if collector == context.me:
            assert isinstance(coded.vector, SparseVector)
            replica.collect(context.me, stripe, coded.vector)
            return 0
        context.stats.proposals += 1
        context.send(
            collector,
            m.Proposal,
            coded.payload,
            root=replica.history.root,
            seq=context.stats.proposals,
            block=replica.stripes.id_of(stripe),
            layers=coded.layers,
        )
        return coded.payload.nbytes

    def send_sum(self, round_s: float) -> None:
        """Broadcast the largest values of the next stripe's sum, as one of a round's updates."""
        stripes = self._replica.stripes
        stripe, total = next(iter(stripes.sums.items()))
        rate = self._budget.bytes_per_second(round_s)
        values = sum(each.values.size for each in stripes.sums.values())
        share = self._budget.stripe_density(rate, round_s, values)
        np.clip(total.values, -LARGEST, LARGEST, out=total.values)
        size = total.values.size
        count = max(1, round(share * size))
        limit = self._budget.limit
        coded = sparse.encode_largest(np.arange(size), total.values, size, UNIT, limit, count)
        due_s = max(total.due_s + round_s, self._context.now_s + round_s / 2)
        if coded is None:
            stripes.subtract(stripe, None, due_s)
            return
        assert isinstance(coded.vector, SparseVector)
        stripes.subtract(stripe, coded.vector, due_s)
        in_piece = coded._replace(vector=stripes.to_piece_indices(stripe, coded.vector))
        self._broadcast(stripes.id_of(stripe), in_piece, rate)

    def _broadcast(
        self, piece: int, coded: Coded, rate: float, weight: float | None = None
    ) -> None:
        """Add an update to the common model, here and at all peers. A sum has no `weight`."""
        context = self._context
        history = self._replica.history
        own = history.origins[context.me]
        content = m.Content(history.root, context.me, own.count + 1, own.check, piece, coded.layers)
        entry = StoredUpdate(content, coded.payload)
        self._replica.apply(entry, coded.vector, weight)
        self._unsent.append(_Unsent(self.free_s, entry, rate, self._replica.breaks.yields))
        nbytes = coded.payload.nbytes
        planned_s = min(m.LONGEST_S, nbytes / rate)
        self._reserve_uplink_time(len(self._replica.live_peers) * nbytes, planned_s)
        self.send_due()

    def next_s(self) -> float:
        """Return the time at which the next update leaves."""
        if not self._unsent:
            return math.inf
        return self._unsent[0].due_s if self.is_paced else -math.inf

    def send_due(self) -> None:
        context = self._context
        while self.next_s() <= context.now_s:
            _, (content, payload), rate, yields = self._unsent.popleft()
            timing = None
            if self.is_paced or not content.piece:
                timing = m.Timing(context.now_s, min(m.LONGEST_S, payload.nbytes / rate), rate)
            for other in self._replica.live_peers:
                context.send(
                    other.peer.id, m.Update, payload, content=content, timing=timing, yields=yields
                )
            self.sent_s[content.root, content.number] = context.now_s
            while len(self.sent_s) > len(self._replica.history.origins[context.me].kept):
                del self.sent_s[next(iter(self.sent_s))]

    def _reserve_uplink_time(self, nbytes: int, planned_s: float) -> None:
        if self.is_paced:
            self.free_s = max(self.free_s, self._context.now_s - planned_s / 4) + planned_s
        self._context.stats.models_sent += nbytes / self._replica.slots.array[0].nbytes
