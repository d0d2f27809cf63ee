"""The rounds on one edge: which of its exchanges are open, and what its link carries."""

import math
from typing import Any, NamedTuple

from decent.worker.codes.coder import IN_FACTORS
from decent.worker.codes.dense import payload_bytes
from decent.worker.codes.tensors import Tensors
from decent.worker.codes.vectors import UNIT, sample_positions
from decent.worker.context import Context
from decent.worker.costs import WorkCosts
from decent.worker.flow import ChunkStream, SendWindow
from decent.worker.gossip import choice
from decent.worker.gossip.edge import Draft, EdgeModel, Half
from decent.worker.jobs import Term
from decent.worker.pairs.mixing import ChunkMixer
from decent.worker.peers.peer import Peer
from decent.worker.slots import Array
from decent.worker.step_wait import MESSAGE_S, StepWait
from decent.worker.wire import messages as m

LEDGER_SAMPLE = 256
"""The ledger gets about so many values of each change of z."""


class Received(NamedTuple):
    """A half of the peer, as it has arrived."""

    message: m.Mix
    payload: Array
    arrived_s: float


class Edge:
    """The exchanges with one `peer`. `stream.queue` has the pieces that this round still lacks."""

    def __init__(self, context: Context, mixing: ChunkMixer, peer: Peer, tensors: Tensors) -> None:
        self._context = context
        self._mixing = mixing
        self._slots = mixing.slots
        self.peer = peer
        self.model = EdgeModel(context, mixing.slots, context.me < peer.id, mixing.codec, tensors)
        self.link = choice.LinkMeter()
        self.round_step = -1  # the local step at which the present round began
        self._round_s = 0.0  # and its time
        self.is_wanted = False  # by a contact that waits for its round
        self.free_s = -math.inf  # when the peer's processor has time again
        self._forget_exchanges()

    def _forget_exchanges(self) -> None:
        window = SendWindow(size=1.0, least=1)
        self.stream = ChunkStream(self._context, self.peer.round_trip, window, to=self.peer.id)
        self.round = 0
        """the number of exchanges that each piece has after the present round"""
        self._delay_s: float | None = None  # of the peer's latest half, plus the clocks' offset
        self.late: set[int] = set()  # open pieces that were sent again
        self.encoding: set[int] = set()  # pieces that the store was asked for
        self.drafts: dict[int, Draft] = {}  # its results, until the window has room
        self.unanswered: dict[int, tuple[Received, Half]] = {}  # until this end's is encoded
        self.early: dict[int, Received] = {}
        """by piece, the peer's half of the next exchange, which has overtaken a lost one"""

    @property
    def is_idle(self) -> bool:
        return not (self.stream.queue or self.stream.in_flight or self.encoding)

    @property
    def is_on_host(self) -> bool:
        """Whether z has found no room on the GPU, where those of other edges are."""
        return self.model.z.number in self._context.jobs.slow

    def is_open(self, piece: int) -> bool:
        """Return whether `piece` is being exchanged, apart from an exchange that is overdue."""
        flight = self.stream.in_flight.get(piece)
        if flight is None:
            return piece in self.encoding or piece in self.drafts
        return piece not in self.late and not flight.is_probed

    def join_round(self, round: int) -> None:
        self.link.on_round(self._context.clock.steps)
        self.round = round
        self.round_step = self._context.clock.steps
        self._round_s = self._context.now_s
        self.is_wanted = False
        self.stream.queue.clear()
        self.stream.queue.extend(
            number
            for number, piece in enumerate(self.model.pieces)
            if piece.number < round and piece.sent is None
        )
        self._context.stats.started += 1

    def bits_of_factors(self, degree: int) -> float:
        """Return the bits for each value in factors, on one of `degree` edges; 0 for signs."""
        context = self._context
        if not self.model.coder.has_factors or context.has_free_link_to(self.peer.id):
            return 0.0
        if len(self._slots.array) > 1:  # momentum diverges if exchanges mix only a few directions
            return 0.0
        round_trip_s = self.peer.least_round_trip_s
        return choice.bits_on_edge(context, self.link, self._slots.values, degree, round_trip_s)

    def work_s(self, piece: int, factor_bits: float) -> float:
        """Return the time that the store gets for an exchange."""
        context = self._context
        limits = context.limits
        costs = WorkCosts() if self.is_on_host else limits.costs
        size = self.model.z.size(piece)
        if not self.model.coder.has_dense_code:
            return (MESSAGE_S + costs.one_bit_s(False, peers=1) * size) / limits.effort
        if factor_bits:
            work_s = costs.in_factors_s(factor_bits) * size
            return MESSAGE_S / limits.effort + work_s / limits.job_share
        work_s = costs.one_bit_s(True, peers=1) * size
        least_s = context.unhurried_s(work_s, size / self._slots.values)
        return max(least_s, MESSAGE_S / limits.effort + work_s / limits.job_share)

    @property
    def may_ask(self) -> bool:
        """Whether the link can carry a further piece by the time that the store has encoded it."""
        asked = [*self.encoding, *self.drafts]
        if not asked:
            return self.stream.open or bool(self._context.jobs.lag)
        halves = [self.model.pieces[piece].previous for piece in asked]
        sizes = (
            half.payload.nbytes if half else payload_bytes(self.model.z.size(piece), 1)
            for piece, half in zip(asked, halves, strict=True)
        )
        byte_s = self.link.byte_s
        if byte_s is None:
            return len(asked) < self.stream.window.size + self._context.jobs.lag
        byte_s = max(byte_s, 1 / self._context.limits.bandwidth)
        return sum(sizes) * byte_s < self._context.lead_s

    def send(self, piece: int, number: int, asks: bool, free_s: float) -> None:
        """Send the half of exchange `number`. This worker's processor is busy until `free_s`."""
        state = self.model.pieces[piece]
        half = state.sent if number == state.number else state.previous
        assert half is not None
        now_s = self._context.now_s
        self._context.send(
            self.peer.id,
            m.Mix,
            half.payload,
            to_epoch=self.peer.epoch,
            generation=self.model.generation,
            seq=number,
            chunk=piece,
            terms=half.terms,
            asks=asks,
            sent_s=now_s,
            delay_s=self._delay_s,
            busy_s=min(m.LONGEST_S, max(0.0, free_s - now_s)),
        )

    def measure_link(self, received: Received, wait: StepWait) -> None:
        """Adjust the window to the delays in both directions, whose sum is the round trip."""
        now_s = self._context.now_s
        message, payload, arrived_s = received
        nbytes = payload.nbytes
        self._delay_s = arrived_s - message.sent_s
        self.free_s = arrived_s + min(message.busy_s, self._context.limits.silent_s)
        self.late.discard(message.chunk)
        transfer_s = None
        if message.delay_s is None:
            self.stream.in_flight.pop(message.chunk, None)
        else:
            took_s = min(self._delay_s + message.delay_s, m.LONGEST_S)
            self.stream.on_reply(message.chunk, now_s - max(0.0, took_s))
            transfer_s = took_s - self.peer.least_round_trip_s
            wait.on_transfer(self.peer.id, 2 * nbytes, transfer_s)
        ours = self.model.pieces[message.chunk].sent
        assert ours is not None
        share = self.model.z.size(message.chunk) / self._slots.values
        mean_bytes = (nbytes + ours.payload.nbytes) / 2
        self.link.on_exchange(self._context.clock.steps, arrived_s, mean_bytes, share, transfer_s)

    def complete(self, piece: int, theirs: Half) -> bool:
        """Mix the halves. Return whether they change the model and end a round."""
        context = self._context
        model = self.model
        ours = model.pieces[piece].sent
        assert ours is not None
        terms = model.mix(piece, ours, theirs)
        for origin, term in zip((context.me, self.peer.id), terms, strict=True):
            self._show_to_ledger(piece, origin, term)
        if model.pieces[piece].number < self.round:  # the peer is a round ahead
            self.stream.queue.append(piece)
        if not (ours.terms.mixes and theirs.terms.mixes):
            return False
        size = model.z.size(piece)
        is_news = theirs.terms.weight and context.staleness.would_shrink_lag(theirs.terms.reached)
        if is_news and not context.is_peer_behind(self.peer.id):
            share = theirs.terms.weight / (ours.terms.weight + theirs.terms.weight)
            context.staleness.on_taken(model.z.chunks[piece], share * (1 - theirs.terms.left))
        if context.history:
            squared = model.squared_distance(piece, ours, theirs)
            context.history.on_mixed(self.peer.id, piece, squared)
        context.stats.values_mixed += size
        if ours.terms.layers == IN_FACTORS:
            context.stats.count_factors(size, ours.payload.nbytes)
        self._mixing.meter.count(size / self._slots.values, context.time)
        if self.is_idle:
            context.stats.completed += 1
            context.count_exchange(self.peer.id)
            began_s = round(self._round_s, 6)
            context.trace("exchange", peer=self.peer.id, seq=self.round, began_s=began_s)
        return self.is_idle

    def _show_to_ledger(self, piece: int, origin: int, term: Term) -> None:
        """Record a change of z, so that an audit can compare the two ends."""
        context = self._context
        model = self.model
        ends = sorted([(context.me, context.epoch), (self.peer.id, self.peer.epoch)])
        root = hash((*ends, model.generation, piece)) % 2**52
        content = m.Content(root, origin, model.pieces[piece].number, 0, piece, 1)
        positions = sample_positions(model.z.size(piece), LEDGER_SAMPLE)
        values = term.multiple * UNIT * term.vector.at(positions)
        context.instrument.on_update(content, 0, positions + model.z.spans[piece].start, values)

    def begin_generation(self, generation: int) -> None:
        if not self.is_idle:
            self._context.note_contact(self.peer.id, "failed")
        self.model.begin_generation(generation)
        self._forget_exchanges()

    def announce_generation(self) -> None:
        peer = self.peer
        generation = self.model.generation
        self._context.send(peer.id, m.Reset, to_epoch=peer.epoch, seq=0, generation=generation)

    def restore(self, state: dict[str, Any]) -> None:
        """Continue from a checkpoint of the `model`, with the exchanges that were open in it."""
        self.model.restore(state)
        pieces = self.model.pieces
        self.join_round(max(each.number + bool(each.sent) for each in pieces))
        for piece, each in enumerate(pieces):
            if each.sent is not None:
                self.stream.on_sent(piece)
