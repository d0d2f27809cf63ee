"""The protocol of gossip in one bit: when each piece is exchanged, and how losses are repaired.

A contact of the schedule begins a *round* on its edge, in which each piece has one exchange (see
`edge`). The other end joins in with the first piece that it receives, so both send without waiting
for each other. A half that arrives before this end has sent its own is answered as soon as the
store has encoded that. An end sends its half again until it has the peer's, and keeps it for one
more exchange. If the peer's next half arrives meanwhile, it is kept too, or else that exchange
would need a timeout in its turn.

Contacts are skipped while the edge is busy, except for one, and it has at most one round for each
step. The pieces in flight are limited by the link's delay (`flow`), and by the time that both
processors may spend. So each edge runs at the rate of its schedule, or at what it can carry.

An edge whose ends wait for each other (`step_wait`) has its round as soon as both have made a step.
All such edges are then busy at once, so they take each piece in turn, which mixes twice as well.
"""

import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from msgspec.structs import replace

from decent.errors import ProtocolError
from decent.worker.codes.dense import payload_bytes
from decent.worker.codes.tensors import Tensors
from decent.worker.context import Context
from decent.worker.gossip import choice
from decent.worker.gossip.edge import Draft, Half
from decent.worker.gossip.outliers import StepScreen
from decent.worker.gossip.rounds import Edge, Received
from decent.worker.pairs.mixing import ChunkMixer
from decent.worker.peers.events import MERGING
from decent.worker.peers.peer import Peer, Peers
from decent.worker.step_wait import MESSAGE_S, StepWait
from decent.worker.wire import messages as m

MOST_OPEN = 2
"""exchanges of one piece that a worker may have open. More would overshoot"""
KEPT_S = 600.0
"""for how long the z of a lost peer is kept, because a new one costs five to ten exchanges"""
USUAL_EDGES = 4
"""of a worker in the default graph"""


class EdgeGossip:
    """Runs one worker's exchanges in one bit, in the place of `pairs.exchanges.Exchanges`.

    `weight` returns the worker's present weight. While it `is_paused`, it only answers, as
    it does on an edge that only the other end needs.
    """

    def __init__(
        self,
        context: Context,
        mixing: ChunkMixer,
        peers: Peers,
        weight: Callable[[], float],
        is_paused: Callable[[], bool],
        screen: StepScreen,
        wait: StepWait,
        tensors: Tensors,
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
        self._screen = screen
        self._wait = wait
        self._weight = weight
        self._is_paused = is_paused
        self._store_free_s = {False: -math.inf, True: -math.inf}
        """when the store has time again, for edges that are `is_on_host` and for the others"""
        self.mixed = 0
        """counts the exchanges of single pieces"""
        self._waits = False  # for the guard of the state

    def _new_edge(self, peer: Peer) -> Edge:
        edge = Edge(self.context, self.mixing, peer, self._tensors)
        self.edges[peer.id] = edge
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
            edge.drafts.clear()
            self.kept[peer] = edge, self.context.now_s + KEPT_S
        else:
            edge.model.z.free()

    def _free_kept_edges(self, room: int) -> None:
        """Free the kept edges that are too old, or beyond the `room` for all edges."""
        for peer, (edge, until_s) in list(self.kept.items()):
            if until_s < self.context.now_s or len(self.edges) + len(self.kept) > room:
                del self.kept[peer]
                edge.model.z.free()

    def is_mixing(self) -> bool:
        """Return whether exchanges with some living peer change the models."""
        edges = self.edges.values()
        return any(each.peer.state != "dead" and each.model.is_settled for each in edges)

    def begin(self) -> None:
        """Make the parameters the z of each edge without one."""
        for edge in self.edges.values():
            if not edge.model.z.exists:
                edge.model.z.copy_parameters()

    @property
    def open(self) -> list[int]:
        """The living peers with which an exchange is open, or a round is to go on."""
        has_turn = not self._is_paused()
        return [
            number
            for number, edge in self.edges.items()
            if edge.peer.state != "dead"
            and (edge.stream.in_flight or edge.unanswered or (has_turn and self._has_queue(edge)))
        ]

    @property
    def has_work(self) -> bool:
        """Whether a round may begin or go on after the running step."""
        return any(edge.is_wanted or not edge.is_idle for edge in self.edges.values())

    def owes_answer(self, peer: int) -> bool:
        """An awaited edge does not count, because its answer may wait for a lost message."""
        edge = self.edges.get(peer)
        return edge is not None and bool(edge.unanswered) and peer not in self._wait.awaited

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
            edge.join_round(edge.round + 1)

    def _begin_round_if_due(self, edge: Edge) -> None:
        if not edge.is_idle or edge.peer.state != "alive":
            return
        is_new = self.context.clock.steps > edge.round_step or self.context.is_leaving
        is_wanted = edge.is_wanted
        if edge.peer.id in self._wait.awaited and not self.context.is_leaving:
            is_wanted = self._wait.has_told(edge.peer.id)
        if (is_wanted and is_new) or (edge.model.generation and not edge.model.is_settled):
            edge.join_round(edge.round + 1)

    def poll(self) -> None:
        """Send the halves that are due, and repeat those without an answer."""
        context = self.context
        context.send_waiting_payloads()
        self._free_kept_edges(self._room)
        for edge in self.edges.values():
            if edge.stream.in_flight and edge.peer.state != "dead":
                for piece in edge.stream.overdue_chunks():
                    edge.late.add(piece)
                    number = edge.model.pieces[piece].number
                    edge.send(piece, number, asks=True, free_s=self._free_s(edge))
        if self._is_paused():
            for edge in self.edges.values():
                edge.drafts.clear()
            return
        for edge in self.edges.values():
            self._begin_round_if_due(edge)
            self._send_drafts(edge)
        if not self._waits and self._next_opening_s() <= context.now_s:
            self._waits = True
            context.deferred.run("gossip", self._ask_for_due_pieces, context.now_s)

    def next_s(self) -> float:
        times_s = [self.context.bucket.next_s()]
        if not (self._waits or self._is_paused()):
            times_s.append(self._next_opening_s())
        for edge in self.edges.values():
            if edge.stream.in_flight and edge.peer.state != "dead":
                times_s.append(edge.stream.retry_at_s())
        return min(times_s)

    def _next_opening_s(self) -> float:
        if self._leaves_room_for_download():
            return math.inf
        edges = (each for each in self._turns if self._next_piece(each) is not None)
        free_s = min(map(self._opening_s, edges), default=math.inf)
        return max(free_s, self.context.bucket.open_s) - self.context.lead_s

    def _free_s(self, edge: Edge) -> float:
        return self._store_free_s[edge.is_on_host]

    def _opening_s(self, edge: Edge) -> float:
        """Return when both ends' stores have time for an exchange."""
        return max(edge.free_s, self._free_s(edge))

    def _leaves_room_for_download(self) -> bool:
        """Return whether to open no second exchange, because a newcomer reads the model here."""
        members = self.peers.members
        if members is None or not (members.joining & self.peers.keys()) - members.absent:
            return False
        edges = (each for each in self._turns if each.peer.state == "alive")
        return any(each.stream.in_flight or each.encoding for each in edges)

    def _next_piece(self, edge: Edge) -> int | None:
        """Return the piece that the store can encode next for `edge`, if its link has room."""
        if not (self._has_queue(edge) and edge.peer.state == "alive" and edge.may_ask):
            return None
        most = 1 if edge.peer.id in self._wait.awaited else MOST_OPEN
        is_begun = edge.encoding.union(edge.drafts, edge.unanswered)
        unasked = (piece for piece in edge.stream.queue if piece not in is_begun)
        return next((piece for piece in unasked if len(self._open_with(piece)) < most), None)

    def _open_with(self, piece: int) -> list[int]:
        """Return the peers with which `piece` is to be mixed soon, as it is now."""
        return [
            peer
            for peer, edge in self.edges.items()
            if edge.peer.state == "alive" and edge.is_open(piece)
        ]

    def _ask_for_due_pieces(self) -> None:
        """Let the edges take turns in opening exchanges, for as long as the store has time."""
        self._waits = False
        context = self.context
        while not self._is_paused() and self._next_opening_s() <= context.now_s:
            for edge in self._turns:
                piece = self._next_piece(edge)
                if piece is not None and self._opening_s(edge) - context.lead_s <= context.now_s:
                    self._turns = [*(each for each in self._turns if each is not edge), edge]
                    self._encode(edge, piece)
                    break
            if not context.jobs.lag:  # messages may have come while the store has worked
                return

    # see `PromptExchanges`

    def exchange_times_s(self) -> dict[int, float]:
        limits = self.context.limits
        degree = len(self.peers.neighbours)
        nbytes = degree * payload_bytes(self.slots.values, 1)
        times_s = {}
        for peer in self.edges.keys() & self.peers.neighbours:
            edge = self.edges[peer]
            value_s = limits.costs.one_bit_s(edge.model.coder.has_dense_code, peers=1)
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

    def signs_s(self) -> float:
        """Return the time in which the slowest link would carry one exchange in signs."""
        degree = max(1, len(self.peers.neighbours))
        links = [each.link for each in self.edges.values() if each.peer.state != "dead"]
        times_s = [choice.signs_s(self.context, each, self.slots.values, degree) for each in links]
        return max(times_s, default=0.0) / degree

    # one exchange

    def _encode(self, edge: Edge, piece: int) -> None:
        """Have the store make this end's half of a piece's next exchange."""
        context = self.context
        self._screen.check()
        bits = edge.bits_of_factors(max(1, len(self.peers.neighbours)))
        if edge.peer.id not in self._wait.awaited:  # otherwise training has time for it
            work_s = edge.work_s(piece, bits)
            begins_s = max(self._free_s(edge), context.now_s - work_s)
            self._store_free_s[edge.is_on_host] = begins_s + work_s
        edge.encoding.add(piece)
        then = partial(self._on_encoded, edge, piece)
        is_probe = edge.link.byte_s is None and context.limits.bandwidth == math.inf
        edge.model.encode(piece, not self._is_risky(edge, piece), bits, then, is_probe)

    @property
    def _own_weight(self) -> float:
        return 0.0 if self.context.staleness.is_behind else self._weight()

    def _is_risky(self, edge: Edge, piece: int) -> bool:
        """A peer that is behind answers with the weight 0. What it has sent must not count."""
        counts_in_full = piece in edge.unanswered or not self._own_weight
        return counts_in_full and self.context.is_peer_behind(edge.peer.id)

    def _on_encoded(self, edge: Edge, piece: int, draft: Draft) -> None:
        edge.encoding.discard(piece)
        if self.edges.get(edge.peer.id) is not edge:
            edge.unanswered.pop(piece, None)
            return
        edge.drafts[piece] = draft
        if piece in edge.unanswered:
            self._answer(edge, piece)
        elif self._is_paused():
            del edge.drafts[piece]
        else:
            self._send_drafts(edge)
        self._answer_postponed(piece)

    def _commit(self, edge: Edge, piece: int) -> bool:
        """Make a draft the half of its exchange. Return False if it is of no use any more."""
        context = self.context
        draft = edge.drafts.pop(piece)
        if draft.half.terms.mixes and self._is_risky(edge, piece):
            return False
        reached = math.floor(context.staleness.reached)
        half = edge.model.commit(piece, draft, self._own_weight, reached)
        if piece in edge.stream.queue:
            edge.stream.queue.remove(piece)
        context.stats.models_sent += half.payload.nbytes / self.slots.array[0].nbytes
        return True

    def _send_drafts(self, edge: Edge) -> None:
        """Open the exchanges that are encoded, as far as the window has room."""
        while edge.drafts and edge.stream.open:
            piece = next(iter(edge.drafts))
            if self._commit(edge, piece):
                edge.stream.on_sent(piece)
                edge.send(
                    piece, edge.model.pieces[piece].number, asks=True, free_s=self._free_s(edge)
                )

    def receive(self, peer: Peer, packet: m.Packet, refusal: str = "") -> None:
        """Handle a peer's message. With a `refusal`, no further exchange is made."""
        message = packet.message
        edge = self.edges.get(peer.id)
        if edge is None and isinstance(message, m.Mix) and packet.payload is not None:
            self._before_edge[peer.id] = m.Packet(message, packet.payload.copy())
        if edge is None or not isinstance(message, m.Mix | m.Reset) or not edge.model.z.exists:
            return
        if message.generation > edge.model.generation:
            edge.begin_generation(message.generation)
        if isinstance(message, m.Mix) and packet.payload is not None:
            payload = packet.payload.copy()  # its memory may belong to a socket
            self._on_half(edge, Received(message, payload, self.context.now_s), refusal)

    def _on_half(self, edge: Edge, received: Received, refusal: str = "") -> None:
        model = edge.model
        message = received.message
        piece = message.chunk
        if piece >= len(model.pieces):
            self.context.refuse(f"malformed exchange: there is no piece {piece} of the model")
            return
        if message.generation < model.generation:
            edge.announce_generation()
            return
        state = model.pieces[piece]
        if message.seq < state.number:
            self.context.stats.duplicates += 1
            if message.asks and message.seq == state.number - 1:
                edge.send(piece, message.seq, asks=False, free_s=self._free_s(edge))
            return
        if refusal == MERGING:  # the peer has returned, and cannot merge with an open exchange
            self.repair(edge.peer.id)
        if refusal:
            return  # the peer will repeat it
        if message.seq == state.number + 1 and state.sent is not None:
            edge.early[piece] = received
            return
        if message.seq > state.number:
            self.repair(edge.peer.id)
            return
        try:
            theirs = model.decode(piece, message.terms, received.payload)
        except ProtocolError as error:
            self.context.refuse(str(error))
            return
        if state.sent is None:
            edge.unanswered[piece] = received, theirs
            self._answer(edge, piece)
        else:
            self._complete(edge, received, theirs, is_answer=False)
            self._answer_postponed(piece)

    def _answer(self, edge: Edge, piece: int) -> None:
        """Answer the peer's half of `piece`, or have the store encode the answer."""
        if piece in edge.drafts and self._commit(edge, piece):
            self._complete(edge, *edge.unanswered.pop(piece), is_answer=True)
        elif piece not in edge.encoding and not self._must_postpone(edge, piece):
            self._encode(edge, piece)

    def _answer_postponed(self, piece: int) -> None:
        for edge in [*self._turns]:
            if piece in edge.unanswered:
                self._answer(edge, piece)

    def _must_postpone(self, edge: Edge, piece: int) -> bool:
        """Return whether to complete another exchange of `piece` before this one is answered.

        Only an exchange with a higher peer comes first, or an answer, which needs no peer. So
        workers never wait in a circle.
        """
        open_with = self._open_with(piece)
        is_answering = any(piece in self.edges[peer].unanswered for peer in open_with)
        awaited = self._wait.awaited
        if edge.peer.id not in awaited:
            return is_answering and len(open_with) >= MOST_OPEN
        return is_answering or any(peer > self.context.me and peer in awaited for peer in open_with)

    def _complete(self, edge: Edge, received: Received, theirs: Half, is_answer: bool) -> None:
        piece = received.message.chunk
        state = edge.model.pieces[piece]
        assert state.sent is not None
        if theirs.terms.check != state.sent.terms.check:
            self.repair(edge.peer.id)
            return
        edge.measure_link(received, self._wait)
        if is_answer:
            edge.send(piece, state.number, asks=False, free_s=self._free_s(edge))
        if state.number >= edge.round:
            edge.join_round(state.number + 1)
        self.mixed += 1
        has_ended_round = edge.complete(piece, theirs)
        if has_ended_round and edge.peer.id in self._wait.awaited and not self._is_paused():
            self._begin_round_if_due(edge)
        if piece in edge.early:
            # Give it the times of the latest half: its wait here must not count as a slow link.
            message, payload, _ = edge.early.pop(piece)
            latest = received.message
            message = replace(message, sent_s=latest.sent_s, delay_s=latest.delay_s)
            self._on_half(edge, Received(message, payload, received.arrived_s))

    # repair

    def repair(self, peer: int) -> None:
        """Build the z of the edge to `peer` again, because its two copies differ."""
        edge = self.edges[peer]
        edge.begin_generation(min(edge.model.generation + 1, 2**52))
        edge.announce_generation()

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
        if peer in self.kept:
            self.kept.pop(peer)[0].model.z.free()
        if edge := self.edges.get(peer):
            self.context.stats.abandoned += bool(edge.stream.in_flight)
            edge.begin_generation(1)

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
            edge.restore(stored)
