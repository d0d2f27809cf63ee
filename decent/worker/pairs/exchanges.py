"""The protocol of the exchange between two workers, which goes chunk by chunk. No I/O.

The package's docstring describes it. A repeated request has the values even on one machine.

An edge carries one exchange at a time, whichever end started it. Two that overlap would both use
the same difference, and momentum would turn that into divergence on slow links. If both ends start
at once, the exchange of the worker with the lower number goes on.
"""

import math
from collections import Counter, deque
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any

import numpy as np

from decent.errors import ProtocolError, RuntimeFault
from decent.worker.codes.codecs import EncodedChunk
from decent.worker.context import Context
from decent.worker.flow import SendWindow
from decent.worker.pairs.mixing import NOT_FINITE, ChunkMixer, PayloadOverwritten
from decent.worker.peers.peer import EXCHANGE_FIELDS, Exchange, Peer, ReplyCache
from decent.worker.peers.staleness import FEW
from decent.worker.wire import messages as m

STARTED_AT_ONCE = "both ends started at once"
PASSING = "peer expected", "edge busy", "too many open", "bandwidth", STARTED_AT_ONCE
"""the reasons to skip a contact that go away by themselves"""
PATIENCE = 4
"""timeouts after which an exchange counts as settled although the peer has not said so"""


class PairExchanges:
    """Runs one worker's pairwise parameter exchanges, as initiator and as responder."""

    def __init__(self, context: Context, mixing: ChunkMixer, peers: Mapping[int, Peer]) -> None:
        self.context = context
        self.mixing = mixing
        self.peers = peers
        self.slots = mixing.slots
        self.open: dict[int, Exchange] = {}
        self.queued: Counter[int] | None = None
        """by peer, the contacts that wait for their edge; None if such contacts are skipped"""

    def owes_answer(self, peer: int) -> bool:
        return False

    def start(self, peer: Peer) -> None:
        """Start an exchange with `peer`, or count the reason why it is skipped."""
        reason = self._reason_to_skip(peer)
        if reason:
            self._skip_exchange(peer, reason)
            return
        mix = tuple(map(float, self.slots.system.mix))
        chunks = range(self.slots.chunks)
        self._open_exchange(peer, chunks, seq=peer.seq, mix=mix, started=self.context.time)
        peer.seq += 1
        self.context.stats.started += 1
        self.context.note_contact(peer.id, "open")
        self._send_more_chunks(peer)

    def start_queued(self) -> None:
        """Try one waiting contact on each edge."""
        assert self.queued is not None
        for peer in [*self.queued]:
            self.queued -= Counter([peer])
            if peer in self.peers:
                self.start(self.peers[peer])

    def skip_queued(self) -> None:
        if self.queued:
            self.context.stats.skipped["edge busy"] += self.queued.total()
            self.queued.clear()

    def _send_more_chunks(self, peer: Peer) -> None:
        """Send further chunks as soon as the optimizer releases the parameters."""
        key = "fill", peer.id
        self.context.deferred.run(key, partial(self._send_chunks, peer), self.context.now_s)

    def _open_exchange(self, peer: Peer, chunks: Iterable[int], **fields: Any) -> Exchange:
        local = self.context.local_peers.sees(peer.id)  # then there is no link to fill
        exchange = Exchange(
            peer=peer.id,
            to=None if local else peer.id,
            queue=deque(chunks),
            context=self.context,
            round_trip=peer.round_trip,
            window=SendWindow(fixed=True) if local else peer.window,
            shared=self.mixing.shares_memory_with(peer.id),
            **fields,
        )
        self.open[peer.id] = exchange
        return exchange

    def _skip_exchange(self, peer: Peer, reason: str) -> None:
        if self.queued is not None and reason in PASSING:
            self.queued[peer.id] += 1
            self.context.stats.started -= reason == STARTED_AT_ONCE  # it will count again
            return
        self.context.stats.skipped[reason] += 1
        self.context.note_contact(peer.id, "skipped")
        self.context.trace("skip", peer=peer.id, reason=reason)

    def _reason_to_skip(self, peer: Peer) -> str | None:
        """Return why no exchange with `peer` can start now, or None."""
        limits = self.context.limits
        if peer.state != "alive":
            return f"peer {peer.state}"
        if not peer.is_handshake_complete:
            return "peer expected"
        settled_s = peer.answers.last_s + PATIENCE * peer.round_trip.timeout_s(limits)
        if peer.id in self.open or (peer.answers.replies and self.context.now_s < settled_s):
            return "edge busy"
        if len(self.open) >= limits.max_open:
            return "too many open"
        if limits.bandwidth < math.inf:
            unsent = sum(len(exchange.queue) for exchange in self.open.values())
            if self.context.bucket.waiting_packets + unsent > self.slots.chunks:
                return "bandwidth"  # more than a whole exchange is waiting
        return None

    def _send_chunks(self, peer: Peer) -> None:
        """Send the chunks that the window and the bandwidth allow."""
        exchange = self.open.get(peer.id)
        while exchange is not None:
            if not self.context.bucket.open:
                self.context.bucket.wait(peer.id)
            if not (self.context.bucket.open and exchange.open):
                return
            chunk = exchange.queue.popleft()
            sent = None
            if exchange.shared:
                self.mixing.refresh_shared_chunk(chunk)
            else:
                sent = self.mixing.encode_request(peer.id, chunk)
            exchange.on_sent(chunk, sent)
            self._send_request(peer, exchange, chunk)

    def _send_request(self, peer: Peer, exchange: Exchange, chunk: int) -> None:
        sent = exchange.in_flight[chunk].sent
        self.context.send(
            peer.id,
            m.Look if sent is None else m.Request,
            None if sent is None else sent.payload,
            to_epoch=peer.epoch,
            seq=exchange.seq,
            chunk=chunk,
            settled=min(exchange.in_flight),
            mix=exchange.mix,
            asked_s=self.context.now_s,
        )
        self.context.trace("request", peer=peer.id, seq=exchange.seq, chunk=chunk)

    def poll(self) -> None:
        """Send what was waiting for bandwidth, and repeat requests without a reply."""
        self.context.send_waiting_payloads(self._resume_exchange)
        for exchange in self.open.values():
            for chunk in exchange.overdue_chunks():
                action = partial(self._resend_request, self.peers[exchange.peer], exchange, chunk)
                key = "again", exchange.peer, chunk
                self.context.deferred.run(key, action, self.context.now_s)

    def _resume_exchange(self, peer: int) -> None:
        if peer in self.open:
            self._send_more_chunks(self.peers[peer])

    def _resend_request(self, peer: Peer, exchange: Exchange, chunk: int) -> None:
        if self.open.get(peer.id) is not exchange or chunk not in exchange.in_flight:
            return
        flight = exchange.in_flight[chunk]
        # After a break, old values would pull the peer back. An exact reply does not refer to them.
        is_old = self.context.time > exchange.started + FEW
        if flight.sent is None or (is_old and self.mixing.is_exact):
            exchange.shared = False  # perhaps the peer cannot read the shared memory
            flight.sent = self.mixing.encode_request(peer.id, chunk)
        self._send_request(peer, exchange, chunk)

    def next_s(self) -> float:
        """Return the time at which `poll` has to be called next."""
        retry_s = min((each.retry_at_s() for each in self.open.values()), default=math.inf)
        return min(retry_s, self.context.bucket.next_s())

    def receive(self, peer: Peer, packet: m.Packet, refusal: str = "") -> None:
        """Handle a peer's message. With a `refusal`, requests are declined."""
        message = packet.message
        if isinstance(message, m.ChunkRequest):
            self.on_request(peer, packet, refusal)
        elif isinstance(message, m.Reply):
            self.on_reply(peer, packet)
        elif isinstance(message, m.Decline):
            self.on_decline(peer, message)
        elif isinstance(message, m.Settled):
            self.on_settled(peer, message)

    # the responder

    def on_request(self, peer: Peer, packet: m.Packet, refusal: str = "") -> None:
        """Average a chunk with the peer's and reply, or decline. A retry gets the same reply."""
        request = packet.message
        answers = peer.answers
        assert isinstance(request, m.ChunkRequest)
        if request.seq > answers.seq:
            answers = peer.answers = ReplyCache(request.seq)
        if request.seq < answers.seq or request.chunk in answers.answered:
            self.context.stats.duplicates += 1
            if request.seq == answers.seq and request.chunk in answers.replies:
                self._send_reply(peer, request)  # otherwise the initiator has the reply already
            return
        if packet.payload is None:  # shared memory that this worker cannot read; values will follow
            self.context.stats.refused += 1
            return
        for chunk in [chunk for chunk in answers.replies if chunk < request.settled]:
            del answers.replies[chunk]
        answers.refusal = (
            answers.refusal or refusal or self._reason_to_decline(request, len(answers.replies))
        )
        try:
            if answers.refusal:
                raise ProtocolError(answers.refusal)
            payload = self.mixing.mix_and_reply(packet)
        except ProtocolError as error:
            answers.refusal = str(error)
            self._send_decline(peer, request, answers.refusal)
        except PayloadOverwritten:
            self.context.stats.refused += 1
        else:
            answers.answered.add(request.chunk)
            answers.replies[request.chunk] = payload
            answers.last_s = self.context.now_s
            self.context.stats.answered += 1 / self.slots.chunks
            if len(answers.answered) == self.slots.chunks:
                self.context.count_exchange(peer.id)
            self.context.trace("reply", peer=peer.id, seq=request.seq, chunk=request.chunk)
            instrument = self.context.instrument
            instrument.on_exchange(peer.id, peer.epoch, False, request.seq, [request.chunk])
            self._send_reply(peer, request)

    def _reason_to_decline(self, request: m.ChunkRequest, unsettled: int) -> str:
        """Return why a request cannot be answered, or an empty text."""
        slots = self.slots
        if unsettled >= self.context.limits.window:  # no more replies can be stored
            return f"{unsettled} chunks before it are not settled"
        if request.src in self.open and self.context.me < request.src:
            return STARTED_AT_ONCE
        if not 0 <= request.chunk < slots.chunks:
            return f"there is no chunk {request.chunk} of {slots.chunks}"
        if len(request.mix) != len(slots.system.slots) or not np.isfinite(request.mix).all():
            return f"coefficients {request.mix} do not fit the slots {slots.system.slots}"
        return ""

    def _send_reply(self, peer: Peer, request: m.ChunkRequest) -> None:
        self.context.send(
            peer.id,
            m.Reply,
            peer.answers.replies[request.chunk],
            to_epoch=peer.epoch,
            seq=request.seq,
            chunk=request.chunk,
            asked_s=request.asked_s,
        )

    def _send_decline(self, peer: Peer, request: m.ChunkRequest, reason: str) -> None:
        fields: dict[str, Any] = {"seq": request.seq, "reason": reason}
        self.context.send(peer.id, m.Decline, to_epoch=peer.epoch, chunk=request.chunk, **fields)
        self.context.trace("decline", peer=peer.id, **fields)

    def on_settled(self, peer: Peer, settled: m.Settled) -> None:
        """Forget the replies of an exchange that is complete at the initiator."""
        if settled.seq == peer.answers.seq:
            peer.answers.replies.clear()

    # the initiator

    def on_reply(self, peer: Peer, packet: m.Packet) -> None:
        """Apply the peer's reply to our copy of a chunk. Ignore duplicates."""
        reply = packet.message
        exchange = self.open.get(peer.id)
        assert isinstance(reply, m.Reply)
        if exchange is None or exchange.seq != reply.seq or reply.chunk not in exchange.in_flight:
            self.context.stats.duplicates += 1
            return
        ours = exchange.in_flight[reply.chunk].sent
        try:
            squared = self.mixing.apply(packet, ours, exchange.mix)
        except ProtocolError as error:
            self.abandon(peer, f"chunk {reply.chunk}: {error}")
            return
        except PayloadOverwritten:  # the chunk will be requested again
            self.context.stats.refused += 1
            return
        exchange.on_reply(reply.chunk, reply.asked_s)
        exchange.mixed += self.slots.size(reply.chunk)
        exchange.squared += squared
        rounded = float(f"{squared:.4g}")
        self.context.trace(
            "apply", peer=peer.id, seq=exchange.seq, chunk=reply.chunk, squared=rounded
        )
        instrument = self.context.instrument
        instrument.on_exchange(peer.id, peer.epoch, True, exchange.seq, [reply.chunk])
        self._send_chunks(peer)
        self._finish_exchange_if_complete(peer, exchange)

    def on_decline(self, peer: Peer, decline: m.Decline) -> None:
        """Stop sending chunks, because the peer declined. Those in flight get their own replies."""
        exchange = self.open.get(peer.id)
        if exchange is None or exchange.seq != decline.seq:
            return
        if decline.chunk not in exchange.in_flight:
            return
        sent = exchange.in_flight.pop(decline.chunk).sent
        if decline.reason == NOT_FINITE:
            self.mixing.fail_if_not_finite(decline.chunk, sent)
        exchange.queue.clear()
        exchange.declined = decline.reason or "without a reason"
        self._finish_exchange_if_complete(peer, exchange)

    def _finish_exchange_if_complete(self, peer: Peer, exchange: Exchange) -> None:
        """Finish the exchange if no chunk is queued or in flight."""
        if exchange.queue or exchange.in_flight:
            return
        if exchange.mixed:
            self.context.send(peer.id, m.Settled, to_epoch=peer.epoch, seq=exchange.seq)
        if exchange.declined and (exchange.mixed or exchange.declined != STARTED_AT_ONCE):
            self.abandon(peer, f"declined: {exchange.declined}")
            return
        del self.open[peer.id]
        if exchange.declined:
            self._skip_exchange(peer, STARTED_AT_ONCE)
            return
        if exchange.mixed != self.slots.values:
            mixed = f"{exchange.mixed} of {self.slots.values} values averaged"
            raise RuntimeFault(f"exchange {exchange.seq} with worker {peer.id} ended with {mixed}")
        stats = self.context.stats
        stats.completed += 1
        self.context.count_exchange(peer.id)
        stats.last_distance = math.sqrt(exchange.squared)
        self.mixing.meter.record_duration(self.context.time - exchange.started)

    # exchanges that cannot be completed

    def abandon(self, peer: Peer, reason: str) -> None:
        """Give up our exchange with `peer`.

        Chunks that are mixed already stay mixed, at both ends. A chunk in flight is settled by
        rule: it counts as not mixed here, whatever the peer did. The trace has these chunks.
        """
        exchange = self.open.pop(peer.id, None)
        if exchange is None:
            return
        self.context.stats.abandoned += 1
        self.context.note_contact(peer.id, "failed")
        in_flight = sorted(exchange.in_flight)
        if reason.endswith(STARTED_AT_ONCE):
            self.context.trace("skip", peer=peer.id, reason=STARTED_AT_ONCE)
        else:
            self.context.trace(
                "fault",
                what="exchange abandoned",
                peer=peer.id,
                seq=exchange.seq,
                reason=reason,
                mixed=exchange.mixed / self.slots.values,
                in_flight=in_flight,
            )
        self.context.instrument.on_abandoned(peer.id, peer.epoch, exchange.seq, in_flight, reason)

    def abandon_all(self, peer: Peer, reason: str) -> None:
        """Abort the exchanges in both directions with a `peer` that is dead or has restarted.
        Chunks that we have answered stay applied here, even if the peer never got the reply."""
        self.abandon(peer, reason)
        if peer.answers.replies:
            self.context.trace(
                "fault",
                what="answers not settled",
                peer=peer.id,
                reason=reason,
                seq=peer.answers.seq,
                chunks=sorted(peer.answers.replies),
            )

    def forget(self, peer: int) -> None:
        """Forget what was agreed with a `peer` that has restarted."""
        self.mixing.forget(peer)

    def close(self) -> None:
        """Report the chunks that are in flight when this worker ends."""
        for key, exchange in self.open.items():
            epoch = self.peers[key].epoch
            chunks = [*exchange.in_flight]
            self.context.instrument.on_abandoned(key, epoch, exchange.seq, chunks, "the end")

    # checkpoints

    def state(self) -> dict[str, Any]:
        """Return the open exchanges. Messages in the network count as lost."""
        stored: dict[int, Any] = {}
        for key, exchange in self.open.items():
            fields = {name: getattr(exchange, name) for name in EXCHANGE_FIELDS}
            fields["said"] = {
                chunk: None if each.sent is None else each.sent.state()
                for chunk, each in exchange.in_flight.items()
            }
            fields["line"] = [*exchange.queue]
            stored[key] = fields
        return {"open": stored, "mixing": self.mixing.state()}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Open the stored exchanges, and request again what was in flight."""
        self.mixing.restore(state["mixing"])
        for key, stored in state["open"].items():
            fields = {name: stored[name] for name in EXCHANGE_FIELDS}
            exchange = self._open_exchange(self.peers[key], stored["line"], **fields)
            for chunk, sent in stored["said"].items():
                exchange.on_sent(chunk, EncodedChunk(**sent) if sent else None)
            if not exchange.in_flight:  # it was waiting for bandwidth
                self.context.bucket.wait(key)
