"""The rounds on one edge: which of its exchanges are open, and what its link carries."""

import math
from contextlib import AbstractContextManager
from typing import Any

from decent.worker.codes.coder import IN_FACTORS
from decent.worker.codes.common import UNIT
from decent.worker.codes.tensors import Tensors
from decent.worker.codes.vectors import SparseVector, Vector
from decent.worker.context import Context
from decent.worker.flow import ChunkStream, SendWindow
from decent.worker.gossip import choice
from decent.worker.gossip.edge import EdgeModel, Half
from decent.worker.pairs.mixing import ChunkMixer
from decent.worker.peers.peer import Peer
from decent.worker.slots import Array
from decent.worker.step_wait import MESSAGE_S, StepWait
from decent.worker.wire import messages as m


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
        self.postponed: dict[int, m.Packet] = {}  # halves of the peer, by piece
        self.early: dict[int, tuple[m.Mix, Array]] = {}
        """by piece, the peer's half of the next exchange, which has overtaken a lost one"""

    @property
    def is_idle(self) -> bool:
        return not (self.stream.queue or self.stream.in_flight)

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

    def work_s(self, piece: int, half: Half, bits: float) -> float:
        """Return the processor's time for an exchange, for which `half` was made with `bits`."""
        context = self._context
        costs = context.limits.costs
        size = self.model.z.size(piece)
        value_s = costs.send_s + costs.receive_s
        least_s = context.unhurried_s(value_s * size, size / self._slots.values)
        if half.terms.layers == IN_FACTORS:
            value_s = costs.in_factors_s(bits)
            least_s = 0.0
        elif isinstance(half.vector, SparseVector):
            value_s = costs.scan_s + costs.sparse_s * 2 * half.vector.positions.size / size
            least_s = 0.0
        return max(least_s, (MESSAGE_S + value_s * size) / context.limits.effort)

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

    def measure_link(self, message: m.Mix, nbytes: int, wait: StepWait) -> None:
        """Adjust the window to the delays in both directions, whose sum is the round trip."""
        now_s = self._context.now_s
        self._delay_s = now_s - message.sent_s
        self.free_s = now_s + min(message.busy_s, self._context.limits.silent_s)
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
        self.link.on_exchange(self._context, (nbytes + ours.payload.nbytes) / 2, share, transfer_s)

    def complete(self, piece: int, theirs: Half, guard: AbstractContextManager[None]) -> bool:
        """Mix the halves inside `guard`. Return whether they change the model and end a round."""
        context = self._context
        model = self.model
        ours = model.pieces[piece].sent
        assert ours is not None
        with guard:
            added = model.mix(piece, ours, theirs)
        for origin, vector in zip((context.me, self.peer.id), added, strict=True):
            self._show_to_ledger(piece, origin, vector)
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

    def _show_to_ledger(self, piece: int, origin: int, vector: Vector) -> None:
        """Record a change of z, so that an audit can compare the two ends."""
        context = self._context
        model = self.model
        ends = sorted([(context.me, context.epoch), (self.peer.id, self.peer.epoch)])
        root = hash((*ends, model.generation, piece)) % 2**52
        content = m.Content(root, origin, model.pieces[piece].number, 0, piece, 1)
        if not isinstance(vector, SparseVector):
            context.instrument.on_dense_update(content, 0, model.z.chunks[piece], vector, UNIT)
        elif vector.positions.size:
            positions = vector.positions + model.z.spans[piece].start
            context.instrument.on_update(content, 0, positions, vector.integers * UNIT)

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
