"""The packets between one worker and its peers: encodes and decodes them, and checks who has sent
them. `connections` finds the way to each peer.

Payloads for workers of the same run folder go through shared memory, everything else over ZeroMQ.
"""

import math
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from decent.errors import PeerRefused, ProtocolError, WrongKey
from decent.runtime.communicator.connections import ConnectionEvent, Connections
from decent.runtime.communicator.delays import Delays
from decent.runtime.shared.communicator_process import CommunicatorSpec
from decent.runtime.shared.endpoints import Endpoint, Endpoints
from decent.runtime.shared.shared_state import SharedState
from decent.system.resources import allow_many_open_files
from decent.transport.curve import CurveEncryption, new_keys, read_key_pair
from decent.transport.shared import ArenaLocation, SharedPayloads, ValuesLocation
from decent.transport.zeromq import ReceivedMessage, ZeroMQ
from decent.worker import Packet, Worker
from decent.worker.context import MAX_TRACED_REFUSALS
from decent.worker.wire import frames
from decent.worker.wire import messages as m

CLOSE_S = 5.0
BATCH = 8
"""messages taken from one connection before the next one is read"""


class WorkerSockets:
    """Sends and receives one worker's messages, over sockets and shared memory.

    `state` holds the worker's parameters. Set `worker` before anything is sent.
    """

    worker: Worker
    _delays: Delays | None = None

    def __init__(
        self,
        spec: CommunicatorSpec,
        state: SharedState,
        endpoints: Endpoints,
        epoch: int,
        now: Callable[[], float],
    ) -> None:
        self._spec = spec
        self._endpoints = endpoints
        self._now = now
        if spec.links is not None:
            self._delays = Delays(spec.links)
        first = spec.topology.neighbours(spec.me) if spec.me < spec.topology.n else {}
        self._peers = {b"%d" % peer: peer for peer in first}  # only these have shared buffers
        self._dtype = np.dtype(spec.dtype)
        self._chunk_bytes = spec.settings.limits.chunk * self._dtype.itemsize
        self._values_bytes = spec.values * self._dtype.itemsize
        if spec.here:  # each peer and each relay takes several
            allow_many_open_files()
        curve = None
        if spec.encrypt:
            keys = new_keys() if spec.key_file is None else read_key_pair(Path(spec.key_file))
            curve = CurveEncryption(keys, endpoints.owner_of, later=bool(spec.here))
        frame_bytes = frames.largest_frame(spec.settings.limits.chunk, self._dtype)
        self._sockets = ZeroMQ(
            f"{spec.settings.run}/{spec.me}/{epoch}", spec.address, frame_bytes, curve
        )
        self.poller = self._sockets.poller
        self.near = SharedPayloads(
            self._chunk_bytes,
            [*self._peers.values()],
            spec.settings.limits.window,
            self._arena_of,
            ValuesLocation(state.fd, state.start, self._values_bytes),
            spec.shared_memory,
        )
        key = None if curve is None else curve.public
        arena = self.near.arena.location
        own = Endpoint(self._sockets.address, key=key, arena=arena, epoch=epoch, phase=spec.phase)
        self._connections = Connections(spec, self._sockets, endpoints, own)

    def _arena_of(self, peer: int) -> ArenaLocation | None:
        """Return the shared memory of a peer; None if it is on another machine, or not known."""
        if peer not in self._peers.values() or (self._spec.here and peer not in self._spec.here):
            return None
        return self._endpoints.find(peer).arena

    def flush(self) -> None:
        """Send the packets in the worker's outbox. Those that cannot be sent now are dropped; the
        protocol repeats them."""
        packets = list(self.worker.outbox)
        self.worker.outbox.clear()
        now_s = self.worker.context.now_s  # not the clock, which a replay reads as often as the run
        for packet in packets:
            peer = packet.message.dst
            if self._sockets.has_route_to(peer) or self._connections.dial(self.worker, peer, now_s):
                if self._delays is None:
                    control = m.uses_side_channel(packet.message)
                    self._sockets.send(peer, self._encode(packet), control)
                else:
                    self._delays.hold(packet, self._encode(packet), self._now())
        if self._delays is not None:
            self._send_delayed(self._delays, self._now())

    def _send_delayed(self, delays: Delays, now_s: float) -> None:
        for held in delays.release(now_s):
            self._sockets.send(held.peer, held.frames, held.is_control)

    @property
    def wake_s(self) -> float:
        """The time at which `flush` has a delayed message to send."""
        return math.inf if self._delays is None else self._delays.next_s

    def received_packets(self) -> Iterator[Packet]:
        """Yield the valid packets that have arrived."""
        for arrival in self._sockets.receive(BATCH):
            packet = self._accept_packet(arrival)
            if packet is not None:
                yield packet

    def refusals(self) -> None:
        """Tell the worker which handshakes have failed, whether a peer or this end has refused."""
        for refusal in self._sockets.refusals():
            if refusal.by is None:
                self._refuse_key(refusal.why)
            elif refusal.final or not self._connections.uses_relay(refusal.by):
                final = refusal.final and not self._connections.has_other_routes(refusal.by)
                self.worker.membership.on_refusal(refusal.by, refusal.why, final)

    def reconnect(self) -> list[ConnectionEvent]:
        """Redial silent peers, and return the new connection events. Call it often."""
        return self._connections.check(self.worker, self._now())

    def close(self) -> None:
        """Close all connections. After a loss of peers that can hang, so the wait is limited."""
        if self._delays is not None:
            self._send_delayed(self._delays, math.inf)
        thread = threading.Thread(target=self._close, daemon=True)
        thread.start()
        thread.join(CLOSE_S)

    def _close(self) -> None:
        self._connections.close()
        self._sockets.close()

    # packets and frames

    def _encode(self, packet: Packet) -> list[Any]:
        """Return the frames of a packet, whose payload may stay in shared memory."""
        message = packet.message
        location = None
        if isinstance(message, m.ChunkRequest | m.Reply) and not message.path:
            answer = not isinstance(message, m.ChunkRequest)
            key = message.seq, message.chunk
            location = self.near.outgoing(message.dst, answer, key, packet.payload)
        return frames.encode(packet, self._spec.settings.run, location)

    def _accept_packet(self, arrival: ReceivedMessage) -> Packet | None:
        """Return the packet that has arrived; None if it is refused."""
        try:
            packet = self._decode(arrival)
        except PeerRefused as error:
            self._refuse_message(arrival, error)
            return None
        except ProtocolError as error:
            self.worker.context.refuse(str(error))
            return None
        if packet.message.src in self._connections.removed:
            return None
        if arrival.dialled is None and packet.message.src < self._spec.places:
            self._sockets.remember_route(packet.message.src, arrival.route)
        if isinstance(packet.message, m.Hello):
            self._connections.log_route_change(self.worker, packet.message.src, arrival)
        return packet

    def _decode(self, arrival: ReceivedMessage) -> Packet:
        """Return the packet that has arrived. Raises PeerRefused, ProtocolError."""
        spec = self._spec
        sender = arrival.dialled
        if sender is None and arrival.name[0].endswith(b"/" + spec.settings.run.encode()):
            sender = self._peers.get(arrival.name[1])  # according to the connection's name
        find = partial(self.near.find, sender)
        packet = frames.decode(
            arrival.frames, spec.settings.run, self._dtype, spec.settings.limits.chunk, find
        )
        check_sender(arrival, packet.message, spec.me)
        if isinstance(packet.message, m.Look):  # its values are read from the sender's memory
            start = packet.message.chunk * self._chunk_bytes
            stop = min(self._values_bytes, start + self._chunk_bytes)
            return packet._replace(payload=self.near.values(sender, start, stop))
        return packet

    def _refuse_message(self, arrival: ReceivedMessage, error: PeerRefused) -> None:
        """Reject a message from another run or protocol version, or with a wrong key.

        If we connected to its sender, our own configuration is wrong; otherwise we tell the sender.
        """
        if arrival.dialled is not None:
            self.worker.membership.on_refusal(arrival.dialled, str(error))
            return
        if isinstance(error, WrongKey):
            self._refuse_key(str(error))
        else:
            self.worker.context.refuse(str(error))
        refusal = m.Refuse(src=self._spec.me, dst=-1, epoch=0, reason=m.shorten_reason(str(error)))
        self._sockets.answer(arrival.route, frames.encode(Packet(refusal), self._spec.settings.run))

    def _refuse_key(self, why: str) -> None:
        """Count a failed authentication, and write the first few to the trace."""
        stats = self.worker.context.stats
        stats.refused_keys += 1
        if stats.refused_keys <= MAX_TRACED_REFUSALS:
            self.worker.context.trace("refused key", why=why)


def check_sender(arrival: ReceivedMessage, message: m.Message, me: int) -> None:
    """Check that a message comes from the worker that it names, and is meant for worker `me`.

    Raises PeerRefused if a wrong configuration can be the cause, and ProtocolError if no correct
    worker would send such a message.
    """
    source = message.src
    if arrival.dialled is not None:
        if source != arrival.dialled:
            raise PeerRefused(
                f"worker {source} answers at the address of worker {arrival.dialled}: check the "
                "addresses in the topology"
            )
        return
    _, named_source, _, dialled = arrival.name
    if named_source != b"%d" % source:
        raise ProtocolError(
            f"a connection named {arrival.route[:80]!r} sends messages as worker {source}"
        )
    if arrival.key_owner not in (None, source):
        raise WrongKey(
            f"worker {source} uses the key of worker {arrival.key_owner}: give each worker its own"
        )
    if dialled != b"%d" % me:
        raise PeerRefused(
            f"worker {source} wants to reach worker {ascii(dialled[:20])[2:-1]}, but this is "
            f"worker {me}: check the addresses in the topology"
        )
