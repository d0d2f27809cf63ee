"""Parcels: byte strings that reach a peer reliably and in order, for round-based methods.

The chunks of all parcels to a peer are numbered in one sequence. They have the flow control of
`flow`, and wait for the worker's bandwidth. A receiver that stores too much holds its receipts
back, which stops the sender's window, and the sender's next exchange then waits.

Unlike all other components of a worker, this one needs every peer: it fails when one is dead.
"""

import math
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from decent.errors import RuntimeFault
from decent.worker.context import Context
from decent.worker.flow import SlidingStream
from decent.worker.peers.peer import Peer, Peers
from decent.worker.slots import Array
from decent.worker.wire import messages as m

STORED_MODELS = 4
LEAST_ROOM = 1 << 20
"""each way to a peer stores so many models, or so many bytes, and the parcels of one exchange"""
CHUNK_OVERHEAD = 1024
"""bytes that each stored chunk counts in addition, so that empty parcels fill the room too"""
LAST_LABEL = 0
"""the label of the exchange after the last round"""
NEEDS_ALL = "a round-based method needs every worker"


class ParcelChunk(NamedTuple):
    """One chunk of a parcel, which has `rest` bytes from the start of this chunk on."""

    label: int
    rest: int
    payload: Array

    @property
    def cost(self) -> int:
        return int(self.payload.nbytes) + CHUNK_OVERHEAD

    @property
    def is_last(self) -> bool:
        return bool(self.rest <= self.payload.nbytes)


@dataclass
class Outgoing(SlidingStream):
    """The chunks for one peer that it has not confirmed."""

    chunks: dict[int, ParcelChunk] = field(default_factory=dict)
    count: int = 0  # of all chunks so far
    stored: int = 0  # the cost of `chunks`


@dataclass
class Incoming:
    """The chunks from one peer that no exchange has returned yet."""

    count: int = 0  # of the chunks that have arrived without a gap
    early: dict[int, ParcelChunk] = field(default_factory=dict)  # chunks after a gap
    begun: list[ParcelChunk] = field(default_factory=list)
    complete: deque[list[ParcelChunk]] = field(default_factory=deque)
    stored: int = 0  # the cost of all of these
    unconfirmed: dict[int, float] = field(default_factory=dict)  # chunk → its `asked_s`

    def add(self, chunk: int, parcel_chunk: ParcelChunk) -> None:
        """Store a new chunk, and put together the parcels that it completes."""
        self.early[chunk] = parcel_chunk
        self.stored += parcel_chunk.cost
        while self.count in self.early:
            self.begun.append(self.early.pop(self.count))
            self.count += 1
            if self.begun[-1].is_last:
                self.complete.append(self.begun)
                self.begun = []

    def take(self) -> bytes:
        """Remove the oldest parcel, and return its content."""
        chunks = self.complete.popleft()
        self.stored -= sum(parcel_chunk.cost for parcel_chunk in chunks)
        return b"".join(parcel_chunk.payload[: parcel_chunk.rest].data for parcel_chunk in chunks)


class Parcels:
    """Exchanges parcels with `peers`, for a worker whose parameters are `model`.

    Call `begin`, and then `result` after each event until it returns the parcels.
    """

    def __init__(self, context: Context, peers: Peers, model: Array) -> None:
        self._context = context
        self._peers = peers
        self._model_bytes = model.nbytes
        self._value_bytes = model.itemsize
        self._chunk_bytes = context.limits.chunk * model.itemsize
        self._room = max(LEAST_ROOM, STORED_MODELS * model.nbytes)
        self._outgoing: dict[int, Outgoing] = {}
        self._incoming: dict[int, Incoming] = {}
        self._senders: Sequence[int] | None = None  # of the open exchange
        self._label = LAST_LABEL  # of the latest exchange

    def begin(self, outgoing: Mapping[int, bytes], senders: Sequence[int], label: int) -> None:
        """Send the `outgoing` parcels, and expect one from each of the `senders`.

        Sender and receiver of a parcel have to give the same `label`.
        """
        self._senders = senders
        self._label = label
        for peer, content in outgoing.items():
            self._enqueue(self._peers[peer], content)
        for peer in senders:
            self._incoming.setdefault(peer, Incoming())
            self._confirm(peer)
        self.poll()

    @property
    def awaited(self) -> list[int]:
        """The peers for which the open exchange waits: for their parcels, or for their receipts."""
        lacking = {peer for peer in self._senders or () if not self._incoming[peer].complete}
        full = {peer for peer, stream in self._outgoing.items() if stream.stored > self._room}
        return sorted(lacking | full)

    def result(self) -> dict[int, bytes] | None:
        """End the open exchange and return the parcel of each sender; None if it has to wait."""
        if self._senders is None:
            return None
        for peer in self._senders:
            self._check_label(peer)
        if self.awaited or self._context.fatal is not None:
            return None
        senders = self._senders
        self._senders = None
        parcels = {peer: self._incoming[peer].take() for peer in senders}
        for peer in senders:
            self._confirm(peer)
        received = sum(map(len, parcels.values()))
        self._context.stats.answered += received / self._model_bytes
        self._context.stats.values_mixed += received // self._value_bytes
        return parcels

    def poll(self) -> None:
        """Send the chunks that are due. Fail if a peer is lost before the last exchange is done."""
        if self._senders is not None or self._label != LAST_LABEL:
            self._check_peers()
        context = self._context
        for peer, stream in self._outgoing.items():
            if context.bucket.open:
                for chunk in stream.overdue_chunks():
                    self._send_chunk(peer, chunk)
        while context.bucket.open:
            waiting = [peer for peer, stream in self._outgoing.items() if stream.open]
            if not waiting:
                return
            peer = max(waiting, key=lambda each: len(self._outgoing[each].queue))
            chunk = self._outgoing[peer].queue.popleft()
            self._outgoing[peer].on_sent(chunk)
            self._send_chunk(peer, chunk)

    def next_s(self) -> float:
        """Return the time at which `poll` has to be called next."""
        due_s = min((stream.next_s() for stream in self._outgoing.values()), default=math.inf)
        return max(due_s, self._context.bucket.open_s)

    def receive(self, packet: m.Packet) -> None:
        """Handle a chunk or a receipt of a peer."""
        message = packet.message
        if isinstance(message, m.Parcel):
            assert packet.payload is not None
            self._on_chunk(message, ParcelChunk(message.label, message.rest, packet.payload))
        elif isinstance(message, m.Delivered):
            self._on_receipt(message)

    # the sender

    def _enqueue(self, peer: Peer, content: bytes) -> None:
        if peer.id not in self._outgoing:
            self._outgoing[peer.id] = Outgoing(self._context, peer.round_trip, peer.window)
        stream = self._outgoing[peer.id]
        if not stream.chunks:
            stream.window.begin()
        values = np.frombuffer(content or b"\0", np.uint8)  # a payload cannot be empty
        for start in range(0, values.size, self._chunk_bytes):
            payload = values[start : start + self._chunk_bytes]
            parcel_chunk = ParcelChunk(self._label, len(content) - start, payload)
            stream.chunks[stream.count] = parcel_chunk
            stream.queue.append(stream.count)
            stream.count += 1
            stream.stored += parcel_chunk.cost
        self._context.stats.models_sent += len(content) / self._model_bytes

    def _send_chunk(self, peer: int, chunk: int) -> None:
        label, rest, payload = self._outgoing[peer].chunks[chunk]
        self._context.send(
            peer,
            m.Parcel,
            payload,
            chunk=chunk,
            asked_s=self._context.now_s,
            label=label,
            rest=rest,
        )

    def _on_receipt(self, receipt: m.Delivered) -> None:
        stream = self._outgoing.get(receipt.src)
        if stream is None or stream.on_reply(receipt.chunk, receipt.asked_s) is None:
            return
        parcel_chunk = stream.chunks.pop(receipt.chunk)
        stream.stored -= parcel_chunk.cost
        if parcel_chunk.is_last:
            self._context.count_exchange(receipt.src)

    # the receiver

    def _on_chunk(self, message: m.Parcel, parcel_chunk: ParcelChunk) -> None:
        incoming = self._incoming.setdefault(message.src, Incoming())
        window = self._context.limits.window
        if message.chunk >= incoming.count + window or len(incoming.unconfirmed) >= window:
            return  # it will be sent again
        if message.chunk < incoming.count or message.chunk in incoming.early:
            self._context.stats.duplicates += 1
        else:
            incoming.add(message.chunk, parcel_chunk)
        incoming.unconfirmed[message.chunk] = message.asked_s
        self._confirm(message.src)

    def _confirm(self, peer: int) -> None:
        """Send the receipts to `peer`, if there is room or the open exchange needs more of it."""
        incoming = self._incoming[peer]
        is_needed = peer in (self._senders or ()) and len(incoming.complete) <= 1
        if incoming.stored <= self._room or is_needed:
            for chunk, asked_s in incoming.unconfirmed.items():
                self._context.send(peer, m.Delivered, chunk=chunk, asked_s=asked_s)
            incoming.unconfirmed.clear()

    # faults

    def _check_peers(self) -> None:
        lost = [peer for peer in self._peers.values() if peer.state == "dead"]
        if lost:
            how = "has ended" if lost[0].gone else "does not answer"
            self._context.fail(RuntimeFault(f"worker {lost[0].id} {how}, and {NEEDS_ALL}"))

    def _check_label(self, peer: int) -> None:
        parcels = self._incoming[peer].complete
        if not parcels or parcels[0][0].label == self._label:
            return
        if parcels[0][0].label == LAST_LABEL:
            problem = f"worker {peer} has ended its rounds early, and {NEEDS_ALL}"
        else:
            problem = (
                f"worker {peer} has sent another message than worker {self._context.me} expects. "
                "All workers have to use the same matrices and edges, so draw them from one seed"
            )
        self._context.fail(RuntimeFault(problem))
