"""The protocol of gossip in one bit: when each piece is exchanged, and how losses are repaired.

A contact of the schedule begins a *round* on its edge, in which each piece has one exchange (see
`edge`). The other end joins in with the first piece that it receives, so both send without waiting
for each other. A half that arrives before this end has sent its own is answered at once. An end
sends its half again until it has the peer's, and keeps it for one more exchange. If the peer's next
half arrives meanwhile, it is kept too, or else that exchange would need a timeout in its turn.

Contacts are skipped while the edge is busy, except for one, and it has at most one round for each
step. The pieces in flight are limited by the link's delay (`flow`), and by the time that both
processors may spend. So each edge runs at the rate of its schedule, or at what it can carry.

An edge whose ends wait for each other (`step_wait`) has its round as soon as both have made a step.
All such edges are then busy at once, so they take each piece in turn, which mixes twice as well.
"""

import math
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from msgspec.structs import replace

from decent.errors import ProtocolError
from decent.worker.codes.coder import IN_FACTORS
from decent.worker.codes.common import UNIT, Vector
from decent.worker.codes.dense import payload_bytes
from decent.worker.codes.sparse import SparseVector
from decent.worker.codes.tensors import Tensors
from decent.worker.context import Context
from decent.worker.flow import ChunkStream, SendWindow
from decent.worker.gossip import choice
from decent.worker.gossip.edge import EdgeModel, Half
from decent.worker.pairs.mixing import ChunkMixer
from decent.worker.peers.events import MERGING
from decent.worker.peers.peer import Peer, Peers
from decent.worker.progress import ProgressTracker
from decent.worker.slots import Array
from decent.worker.step_wait import MESSAGE_S, StepWait
from decent.worker.wire import messages as m

MOST_OPEN = 2
"""exchanges of one piece that a worker may have open. More would overshoot"""
KEPT_S = 600.0
"""for how long the z of a lost peer is kept, because a new one costs five to ten exchanges"""
USUAL_EDGES = 4
"""of a worker in the default graph"""


@dataclass
class Edge:
    """The exchanges with one `peer`. `stream.queue` has the pieces that this round still lacks."""

    peer: Peer
    model: EdgeModel
    stream: ChunkStream
    round: int = 0
    """the number of exchanges that each piece has after the present round"""
    round_step: int = -1  # the local step at which that began
    round_s: float = 0.0  # and its time
    is_wanted: bool = False  # by a contact that waits for its round
    free_s: float = -math.inf  # when the peer's processor has time again
    delay_s: float | None = None  # of the peer's latest half, plus the offset between the clocks
    late: set[int] = field(default_factory=set)  # open pieces that were sent again
    postponed: dict[int, m.Packet] = field(default_factory=dict)  # halves of the peer, by piece
    early: dict[int, tuple[m.Mix, Array]] = field(default_factory=dict)
    """by piece, the peer's half of the next exchange, which has overtaken a lost one"""
    link: choice.LinkMeter = field(default_factory=choice.LinkMeter)

    @property
    def is_idle(self) -> bool:
        return not (self.stream.queue or self.stream.in_flight)


class EdgeGossip:
    """Runs one worker's exchanges in one bit, in the place of `pairs.exchanges.Exchanges`.

    `weight` returns the worker's present weight. While it `is_paused`, it only answers, as
    it does on an edge that only the other end needs. Parameters change only `while_mixing`.
    """

    def __init__(
        self,
        context: Context,
        mixing: ChunkMixer,
        peers: Peers,
        weight: Callable[[], float],
        is_paused: Callable[[], bool],
        while_mixing: Callable[[], AbstractContextManager[None]] = nullcontext,
        wait: StepWait | None = None,
        tensors: Tensors | None = None,
    ) -> None:
        self._tensors = tensors
        self.context = context
        self.mixing = mixing
        self.peers = peers
        self.slots = mixing.slots
        self.edges: dict[int, Edge] = {}
        self.kept: dict[int, tuple[Edge, float]] = {}
        """the edges to lost peers, the oldest first, each with the time at which it is freed"""
        self._room = max(USUAL_EDGES, len(peers)) + 1  # for edges, of which kept ones go first
        self._turns: list[Edge] = []  # the edge that has waited longest is first
        self._generations: dict[int, int] = {}  # the last one of each dropped edge
        self._before_edge: dict[int, m.Packet] = {}  # by peer, a half that came before its edge
        for peer in peers.values():
            self._new_edge(peer)
        self._while_mixing = while_mixing
        self._wait = wait or StepWait(context, peers, ProgressTracker(context.clock, peers, None))
        self._weight = weight
        self._is_paused = is_paused
        self._free_s = -math.inf  # when this worker's processor has time again
        self._waits = False  # for the guard of the state

    def _new_edge(self, peer: Peer) -> Edge:
        is_first = self.context.me < peer.id
        model = EdgeModel(self.context, self.slots, is_first, self.mixing.codec, self._tensors)
        edge = self.edges[peer.id] = Edge(peer, model, self._new_stream(peer))
        self._turns.append(edge)
        return edge

    def add_edge(self, peer: Peer) -> None:
        """Go on with the edge to `peer` if it was kept. A new z has yet to reach the models."""
        generation = self._generations.pop(peer.id, 0)
        if peer.id in self.kept:
            edge, _ = self.kept.pop(peer.id)
            edge.model.on_break()
            self.edges[peer.id] = edge
            self._turns.append(edge)
        else:
            self._free_kept_edges(self._room - 1)
            self._new_edge(peer).model.generation = generation
            self.repair(peer.id)
        if peer.id in self._before_edge:
            answer = partial(self._answer_early_half, peer)
            self.context.deferred.run(("early half", peer.id), answer, self.context.now_s)

    def _answer_early_half(self, peer: Peer) -> None:
        packet = self._before_edge.pop(peer.id, None)
        if packet is not None and not self._is_paused():
            self.receive(peer, packet)

    def drop_edge(self, peer: int, may_return: bool = False) -> None:
        """Free the z of the edge to `peer`, or keep it for a while if that peer `may_return`."""
        edge = self.edges.pop(peer)
        self._turns = [each for each in self._turns if each is not edge]
        self._generations[peer] = edge.model.generation
        self.context.stats.abandoned += bool(edge.stream.in_flight)
        if may_return and any(each.distance is None for each in edge.model.pieces):
            self.kept[peer] = edge, self.context.now_s + KEPT_S

    def _free_kept_edges(self, room: int) -> None:
        """Free the kept edges that are too old, or beyond the `room` for all edges."""
        for peer, (_, until_s) in list(self.kept.items()):
            if until_s < self.context.now_s or len(self.edges) + len(self.kept) > room:
                del self.kept[peer]

    def is_mixing(self) -> bool:
        """Return whether exchanges with some living peer change the models."""
        edges = self.edges.values()
        return any(each.peer.state != "dead" and each.model.is_settled for each in edges)

    def _new_stream(self, peer: Peer) -> ChunkStream:
        return ChunkStream(self.context, peer.round_trip, SendWindow(size=1.0, least=1), to=peer.id)

    def begin(self) -> None:
        """Make the parameters the z of each edge without one. They share one copy at first."""
        first: list[Array] = []
        for edge in self.edges.values():
            z = edge.model.z
            if not z.pieces and not first:
                z.copy_from(self.slots.array[0], self.context.keep_alive)
                first = z.snapshot()
            elif not z.pieces:
                z.set_pieces(list(first))

    @property
    def open(self) -> list[int]:
        """The living peers with which an exchange is open, or a round is to go on."""
        has_turn = not self._is_paused()
        return [
            number
            for number, edge in self.edges.items()
            if edge.peer.state != "dead"
            and (edge.stream.in_flight or (has_turn and self._has_queue(edge)))
        ]

    @property
    def has_work(self) -> bool:
        """Whether the parameters are needed after the running step."""
        return any(edge.is_wanted or not edge.is_idle for edge in self.edges.values())

    def _has_queue(self, edge: Edge) -> bool:
        return bool(edge.stream.queue) and edge.peer.id in self.peers.neighbours

    # rounds

    def start(self, peer: Peer) -> None:
        """Begin a round with `peer` as soon as the edge is free, or count why it is skipped."""
        edge = self.edges[peer.id]
        if peer.state != "alive" or not peer.is_handshake_complete:
            state = "expected" if peer.state == "alive" else peer.state
            self.context.stats.skipped[f"peer {state}"] += 1
            self.context.note_contact(peer.id, "skipped")
        else:
            self.context.note_contact(peer.id, "open")
            edge.is_wanted = True
            self._begin_round_if_due(edge)

    def follow_neighbours(self) -> None:
        """Ask for a round although this worker has made no step, best with one that trains.

        A model without weight takes the whole difference, so a second round would overshoot.
        """
        spares = self.peers.members.spares if self.peers.members else set()
        edges = [
            each
            for each in self._turns
            if each.peer.is_connected and each.peer.id in self.peers.neighbours
        ]
        if edges and all(each.is_idle for each in edges):
            edge = min(edges, key=lambda each: each.peer.id in spares)
            self._join_round(edge, edge.round + 1)

    def _begin_round_if_due(self, edge: Edge) -> None:
        if not edge.is_idle or edge.peer.state != "alive":
            return
        is_new = self.context.clock.steps > edge.round_step or self.context.is_leaving
        is_wanted = edge.is_wanted
        if edge.peer.id in self._wait.awaited and not self.context.is_leaving:
            is_wanted = self._wait.has_told(edge.peer.id)
        if (is_wanted and is_new) or (edge.model.generation and not edge.model.is_settled):
            self._join_round(edge, edge.round + 1)

    def _join_round(self, edge: Edge, round: int) -> None:
        edge.link.on_round(self.context.clock.steps)
        edge.round = round
        edge.round_step = self.context.clock.steps
        edge.round_s = self.context.now_s
        edge.is_wanted = False
        edge.stream.queue.clear()
        edge.stream.queue.extend(
            number
            for number, piece in enumerate(edge.model.pieces)
            if piece.number < round and piece.sent is None
        )
        self.context.stats.started += 1

    def poll(self) -> None:
        """Send the halves that are due, and repeat those without an answer."""
        context = self.context
        context.send_waiting_payloads()
        self._free_kept_edges(self._room)
        for edge in self.edges.values():
            if edge.stream.in_flight and edge.peer.state != "dead":
                for piece in edge.stream.overdue_chunks():
                    edge.late.add(piece)
                    self._send(edge, piece, edge.model.pieces[piece].number, asks=True)
        if self._is_paused():
            return
        for edge in self.edges.values():
            self._begin_round_if_due(edge)
        if not self._waits and self._next_opening_s() <= context.now_s:
            self._waits = True
            context.deferred.run("gossip", self._open_next_exchange, context.now_s)

    def next_s(self) -> float:
        """Return the time at which `poll` has to be called next."""
        times_s = [self.context.bucket.next_s()]
        if not (self._waits or self._is_paused()):
            times_s.append(self._next_opening_s())
        for edge in self.edges.values():
            if edge.stream.in_flight and edge.peer.state != "dead":
                times_s.append(edge.stream.retry_at_s())
        return min(times_s)

    def _next_opening_s(self) -> float:
        """Return the time at which this worker may open another exchange."""
        if self._leaves_room_for_download():
            return math.inf
        times_s = [edge.free_s for edge in self._turns if self._next_piece(edge) is not None]
        return max(min(times_s, default=math.inf), self._free_s, self.context.bucket.open_s)

    def _leaves_room_for_download(self) -> bool:
        """Return whether to open no second exchange, because a newcomer reads the model here."""
        members = self.peers.members
        if members is None or not (members.joining & self.peers.keys()) - members.absent:
            return False
        return any(edge.stream.in_flight and edge.peer.state == "alive" for edge in self._turns)

    def _next_piece(self, edge: Edge) -> int | None:
        """Return the piece that `edge` can exchange next, if its window has room."""
        if not (self._has_queue(edge) and edge.stream.open) or edge.peer.state != "alive":
            return None
        most = 1 if edge.peer.id in self._wait.awaited else MOST_OPEN
        return next((k for k in edge.stream.queue if len(self._open_with(k)) < most), None)

    def _open_with(self, piece: int) -> list[int]:
        """Return the peers from which an answer for `piece` is to come soon."""
        return [
            peer
            for peer, edge in self.edges.items()
            if piece in edge.stream.in_flight
            and piece not in edge.late
            and edge.peer.state == "alive"
        ]

    def _open_next_exchange(self) -> None:
        for edge in self._turns:
            piece = self._next_piece(edge)
            if piece is None or edge.free_s > self.context.now_s or self._is_paused():
                continue
            if self._encode(edge, piece):
                edge.stream.on_sent(piece)
                self._send(edge, piece, edge.model.pieces[piece].number, asks=True)
            self._turns = [*(each for each in self._turns if each is not edge), edge]
            break
        self._waits = False

    # see `PromptExchanges`

    def exchange_times_s(self) -> dict[int, float]:
        limits = self.context.limits
        degree = len(self.peers.neighbours)
        nbytes = degree * payload_bytes(self.slots.values, 1)
        times_s = {}
        for peer in self.edges.keys() & self.peers.neighbours:
            edge = self.edges[peer]
            value_s = limits.costs.one_bit_s(edge.model.has_dense_code, peers=1)
            work_s = degree * (value_s * self.slots.values + MESSAGE_S * len(edge.model.pieces))
            link_s = max(self._wait.transfer_s(peer, nbytes), nbytes / limits.bandwidth)
            if edge.model.is_settled:
                times_s[peer] = max(work_s, link_s) + 2 * edge.peer.least_round_trip_s
        return times_s

    def send_step(self) -> None:
        self._wait.tell()

    def has_mixed(self, peer: int) -> bool:
        edge = self.edges.get(peer)
        return edge is None or (edge.is_idle and edge.round_step == self.context.clock.steps)

    # the code

    def signs_s(self) -> float:
        """Return the time in which the slowest link would carry one exchange in signs."""
        degree = max(1, len(self.peers.neighbours))
        links = [each.link for each in self.edges.values() if each.peer.state != "dead"]
        times_s = [choice.signs_s(self.context, each, self.slots.values, degree) for each in links]
        return max(times_s, default=0.0) / degree

    def _bits_of_factors(self, edge: Edge) -> float:
        context = self.context
        if not edge.model.has_factors or context.has_free_link_to(edge.peer.id):
            return 0.0
        if len(self.slots.array) > 1:  # momentum diverges if exchanges mix only a few directions
            return 0.0
        degree = max(1, len(self.peers.neighbours))
        round_trip_s = edge.peer.least_round_trip_s
        return choice.bits_on_edge(context, edge.link, self.slots.values, degree, round_trip_s)

    # one exchange

    def _encode(self, edge: Edge, piece: int, is_answer: bool = False) -> bool:
        """Make this end's half of a piece's next exchange; return False if it has diverged."""
        context = self.context
        model = edge.model
        context.before_use(model.z.chunks[piece][0], True)
        weight = 0.0 if context.staleness.is_behind else self._weight()
        # A peer that is behind answers with the weight 0. What it has sent earlier must not count.
        is_risky = (is_answer or not weight) and context.is_peer_behind(edge.peer.id)
        bits = self._bits_of_factors(edge)
        half = model.encode(piece, weight, may_mix=not is_risky, factor_bits=bits)
        if half is None:
            context.fail_diverged()
            return False
        reached = math.floor(context.staleness.reached)
        model.pieces[piece].sent = half._replace(terms=replace(half.terms, reached=reached))
        if piece in edge.stream.queue:
            edge.stream.queue.remove(piece)
        costs = context.limits.costs
        size = model.z.size(piece)
        value_s = costs.send_s + costs.receive_s
        least_s = context.unhurried_s(value_s * size, size / self.slots.values)
        if half.terms.layers == IN_FACTORS:
            value_s = costs.in_factors_s(bits)
            least_s = 0.0
        elif isinstance(half.vector, SparseVector):
            value_s = costs.scan_s + costs.sparse_s * 2 * half.vector.positions.size / size
            least_s = 0.0
        work_s = max(least_s, (MESSAGE_S + value_s * size) / context.limits.effort)
        if edge.peer.id not in self._wait.awaited:  # otherwise training leaves it the processor
            self._free_s = max(self._free_s, context.now_s - work_s) + work_s
        context.stats.models_sent += half.payload.nbytes / self.slots.array[0].nbytes
        return True

    def _send(self, edge: Edge, piece: int, number: int, asks: bool) -> None:
        state = edge.model.pieces[piece]
        half = state.sent if number == state.number else state.previous
        assert half is not None
        now_s = self.context.now_s
        self.context.send(
            edge.peer.id,
            m.Mix,
            half.payload,
            to_epoch=edge.peer.epoch,
            generation=edge.model.generation,
            seq=number,
            chunk=piece,
            terms=half.terms,
            asks=asks,
            sent_s=now_s,
            delay_s=edge.delay_s,
            busy_s=min(m.LONGEST_S, max(0.0, self._free_s - now_s)),
        )

    def receive(self, peer: Peer, packet: m.Packet, refusal: str = "") -> None:
        """Handle a peer's message. With a `refusal`, no further exchange is made."""
        message = packet.message
        edge = self.edges.get(peer.id)
        if edge is None and isinstance(message, m.Mix) and packet.payload is not None:
            self._before_edge[peer.id] = m.Packet(message, packet.payload.copy())
        if edge is None or not isinstance(message, m.Mix | m.Reset) or not edge.model.z.pieces:
            return
        if message.generation > edge.model.generation:
            self._begin_generation(edge, message.generation)
        if isinstance(message, m.Mix) and packet.payload is not None:
            try:
                self._on_half(edge, message, packet.payload, refusal)
            except ProtocolError as error:
                self.context.refuse(str(error))

    def _on_half(self, edge: Edge, message: m.Mix, payload: Array, refusal: str) -> None:
        model = edge.model
        piece = message.chunk
        if piece >= len(model.pieces):
            raise ProtocolError(f"malformed exchange: there is no piece {piece} of the model")
        if message.generation < model.generation:
            self._announce_generation(edge)
            return
        state = model.pieces[piece]
        if message.seq < state.number:
            self.context.stats.duplicates += 1
            if message.asks and message.seq == state.number - 1:
                self._send(edge, piece, message.seq, asks=False)
            return
        if refusal == MERGING:  # the peer has returned, and cannot merge with an open exchange
            self.repair(edge.peer.id)
        if refusal:
            return  # the peer will repeat it
        if message.seq == state.number + 1 and state.sent is not None:
            edge.early[piece] = message, payload.copy()
            return
        if state.sent is None and self._must_postpone(edge, piece):
            edge.postponed[piece] = m.Packet(message, payload.copy())
            return
        theirs = model.decode(piece, message.terms, payload)
        check = state.sent.terms.check if state.sent else model.checksum(piece)
        if message.seq > state.number or message.terms.check != check:
            self.repair(edge.peer.id)
            return
        is_answer = state.sent is None
        if is_answer and not self._encode(edge, piece, is_answer):
            return
        self._measure_link(edge, message, payload.nbytes)
        if is_answer:
            self._send(edge, piece, state.number, asks=False)
        if state.number >= edge.round:
            self._join_round(edge, state.number + 1)
        self._complete(edge, piece, theirs)
        for other in () if is_answer else self.edges.values():
            if piece in other.postponed:
                self.receive(other.peer, other.postponed.pop(piece))
        if piece in edge.early:
            early, payload = edge.early.pop(piece)
            # Give it the times of the latest half: its wait here must not count as a slow link.
            early = replace(early, sent_s=message.sent_s, delay_s=message.delay_s)
            self._on_half(edge, early, payload, refusal)

    def _must_postpone(self, edge: Edge, piece: int) -> bool:
        """Return whether to complete another exchange of `piece` before this one is answered.

        Only one with a higher peer comes first, so workers never wait in a circle.
        """
        awaited = self._wait.awaited
        return edge.peer.id in awaited and any(
            peer > self.context.me and peer in awaited for peer in self._open_with(piece)
        )

    def _measure_link(self, edge: Edge, message: m.Mix, nbytes: int) -> None:
        """Adjust the window to the delays in both directions, whose sum is the round trip."""
        now_s = self.context.now_s
        edge.delay_s = now_s - message.sent_s
        edge.free_s = now_s + min(message.busy_s, self.context.limits.silent_s)
        edge.late.discard(message.chunk)
        transfer_s = None
        if message.delay_s is None:
            edge.stream.in_flight.pop(message.chunk, None)
        else:
            took_s = min(edge.delay_s + message.delay_s, m.LONGEST_S)
            edge.stream.on_reply(message.chunk, now_s - max(0.0, took_s))
            transfer_s = took_s - edge.peer.least_round_trip_s
            self._wait.on_transfer(edge.peer.id, 2 * nbytes, transfer_s)
        ours = edge.model.pieces[message.chunk].sent
        assert ours is not None
        share = edge.model.z.size(message.chunk) / self.slots.values
        edge.link.on_exchange(self.context, (nbytes + ours.payload.nbytes) / 2, share, transfer_s)

    def _complete(self, edge: Edge, piece: int, theirs: Half) -> None:
        context = self.context
        model = edge.model
        ours = model.pieces[piece].sent
        assert ours is not None
        with self._while_mixing():
            added = model.mix(piece, ours, theirs)
        for origin, vector in zip((context.me, edge.peer.id), added, strict=True):
            self._show_to_ledger(edge, piece, origin, vector)
        if model.pieces[piece].number < edge.round:  # the peer is a round ahead
            edge.stream.queue.append(piece)
        if not (ours.terms.mixes and theirs.terms.mixes):
            return
        size = model.z.size(piece)
        is_news = theirs.terms.weight and context.staleness.would_shrink_lag(theirs.terms.reached)
        if is_news and not context.is_peer_behind(edge.peer.id):
            share = theirs.terms.weight / (ours.terms.weight + theirs.terms.weight)
            context.staleness.on_taken(model.z.chunks[piece], share * (1 - theirs.terms.left))
        if context.history:
            context.history.on_mixed(
                edge.peer.id, piece, model.squared_distance(piece, ours, theirs)
            )
        context.stats.values_mixed += size
        if ours.terms.layers == IN_FACTORS:
            context.stats.count_factors(size, ours.payload.nbytes)
        self.mixing.meter.count(size / self.slots.values, context.time)
        if edge.is_idle:
            context.stats.completed += 1
            context.count_exchange(edge.peer.id)
            began_s = round(edge.round_s, 6)
            context.trace("exchange", peer=edge.peer.id, seq=edge.round, began_s=began_s)
            if edge.peer.id in self._wait.awaited and not self._is_paused():
                self._begin_round_if_due(edge)

    def _show_to_ledger(self, edge: Edge, piece: int, origin: int, vector: Vector) -> None:
        """Record a change of z, so that an audit can compare the two ends."""
        context = self.context
        model = edge.model
        ends = sorted([(context.me, context.epoch), (edge.peer.id, edge.peer.epoch)])
        root = hash((*ends, model.generation, piece)) % 2**52
        content = m.Content(root, origin, model.pieces[piece].number, 0, piece, 1)
        if not isinstance(vector, SparseVector):
            context.instrument.on_dense_update(content, 0, model.z.chunks[piece], vector, UNIT)
        elif vector.positions.size:
            positions = vector.positions + model.z.spans[piece].start
            context.instrument.on_update(content, 0, positions, vector.integers * UNIT)

    # repair

    def repair(self, peer: int) -> None:
        """Build the z of the edge to `peer` again, because its two copies differ."""
        edge = self.edges[peer]
        self._begin_generation(edge, min(edge.model.generation + 1, 2**52))
        self._announce_generation(edge)

    def _begin_generation(self, edge: Edge, generation: int) -> None:
        if not edge.is_idle:
            self.context.note_contact(edge.peer.id, "failed")
        edge.model.begin_generation(generation)
        edge.stream = self._new_stream(edge.peer)
        edge.round = 0
        edge.delay_s = None
        edge.late.clear()
        edge.postponed.clear()
        edge.early.clear()

    def _announce_generation(self, edge: Edge) -> None:
        peer = edge.peer
        generation = edge.model.generation
        self.context.send(peer.id, m.Reset, to_epoch=peer.epoch, seq=0, generation=generation)

    def abandon_all(self, peer: Peer, reason: str) -> None:
        """Keep the open exchanges with a dead `peer`: they are completed if it is heard again."""
        self._before_edge.pop(peer.id, None)
        if edge := self.edges.get(peer.id):
            edge.late.update(edge.stream.in_flight)
            self.context.note_contact(peer.id, "failed")

    def forget(self, peer: int) -> None:
        """Begin a new generation with a `peer` that has restarted."""
        self._generations.pop(peer, None)
        self._before_edge.pop(peer, None)
        self.kept.pop(peer, None)
        if edge := self.edges.get(peer):
            self.context.stats.abandoned += bool(edge.stream.in_flight)
            self._begin_generation(edge, 1)

    def close(self) -> None:
        """Do nothing: the ledger has no entries for open exchanges."""

    # checkpoints

    def state(self) -> dict[str, Any]:
        """Return the state of all edges. Messages in the network count as lost."""
        edges = {number: edge.model.state() for number, edge in self.edges.items()}
        return {"edges": edges, "generations": self._generations}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue from a checkpoint, and send the halves of open exchanges again."""
        for number in self.edges.keys() - state["edges"].keys():
            self.drop_edge(number)
        self._generations = dict(state["generations"])
        for number, stored in state["edges"].items():
            edge = self.edges.get(number) or self._new_edge(self.peers[number])
            edge.model.restore(stored)
            pieces = edge.model.pieces
            self._join_round(edge, max(each.number + bool(each.sent) for each in pieces))
            for piece, each in enumerate(pieces):
                if each.sent is not None:
                    edge.stream.on_sent(piece)
