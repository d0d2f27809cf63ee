"""Sends frames between workers over ZeroMQ: one ROUTER that listens, one DEALER for each peer that
this worker connects to.

Each edge has one connection, which both ends use. If both have connected, each answers on the
connection by which it has heard the other last. Nothing here blocks or queues without limit: a
message that cannot be sent now is dropped, and the exchange asks again. Heartbeats and receipts
have a second connection, so that they do not wait behind payloads. Without it they use the first.

Every connection has the name `run/worker/epoch/peer`, where `peer` is the worker that it connects
to; the second connection has `/beat` after it. So a sender cannot pretend to be another worker.
With CURVE we also know which worker's key was shown. Then the name begins with random characters: a
connection replaces an older one of the same name, so nobody may guess it.
"""

import errno
import secrets
from collections.abc import Iterator
from typing import Any, NamedTuple

import zmq

from decent.errors import ConfigError
from decent.transport import tcp
from decent.transport.curve import OVERHEAD, CurveEncryption, HandshakeMonitor, describe_cause

HIGH_WATER = 256
"""messages that may wait on a connection in each direction: more than a window of chunks"""
PORTS = 65_535
LOOPBACK = "127.0.0.1"
BEATS = b"/beat"
CONTROL_HIGH_WATER = 64
"""heartbeats and receipts that may wait: one for each chunk in flight"""
Link = tuple[int, bool]
"""a connection: its peer, and whether it is the one for heartbeats and receipts"""


class ReceivedMessage(NamedTuple):
    """A message that has arrived, with what is known of its sender."""

    dialled: int | None
    """the peer that we connected to; None if the sender connected to us"""
    route: bytes
    """the name of the sender's connection, by which we can answer"""
    frames: list[Any]
    """buffers"""
    key_owner: int | None = None
    """with CURVE, the worker whose key the sender has shown"""
    last: zmq.Frame | None = None
    """the last frame, which knows where it came from"""

    @property
    def host(self) -> str:
        """The address of the machine that has connected to us; empty if it is unknown."""
        try:
            return str(self.last.get("Peer-Address")) if self.last is not None else ""
        except zmq.ZMQError:
            return ""

    @property
    def name(self) -> list[bytes]:
        """The fields of the sender's ZeroMQ routing id: run, worker, epoch and peer."""
        return parse_route(self.route)


def parse_route(route: bytes) -> list[bytes]:
    """Split a ZeroMQ routing id into its fields: run, worker, epoch and peer."""
    return (b"///" + route.removesuffix(BEATS)).rsplit(b"/", 3)


class FailedHandshake(NamedTuple):
    """A failed handshake. `by` is the peer that we connected to, or None for an incoming
    connection. If it is not `final`, ZeroMQ retries."""

    by: int | None
    why: str
    final: bool = True


class ZeroMQ:
    """The sockets of one worker.

    `address` is where it listens, such as tcp://10.0.0.1:5555; the system chooses a free port for 0
    and a path for `ipc://*`. Without `curve` connections are neither encrypted nor authenticated.
    Raises ConfigError if the address cannot be used.
    """

    def __init__(
        self,
        name: str,
        address: str,
        frame_bytes: int,
        curve: CurveEncryption | None = None,
        high_water: int = HIGH_WATER,
    ) -> None:
        self._context = zmq.Context(io_threads=1)
        self._name = name.encode()
        self._curve = curve
        self._frame_bytes = frame_bytes + (OVERHEAD if curve is not None else 0)
        self.poller = zmq.Poller()
        self._handshakes = HandshakeMonitor(self.poller)
        self._router = new_router(self._context, self._frame_bytes)
        self._router.set_hwm(high_water)
        if curve is not None:
            curve.secure_listener(self._router, self.poller)
            self._handshakes.watch(self._router, None)
        try:
            descriptor = tcp.bind(check_port(address))
            if descriptor is not None:
                self._router.setsockopt(zmq.USE_FD, descriptor)
            self._router.bind(address)
        except (OSError, zmq.ZMQError) as error:
            self.close()
            raise ConfigError(
                f"cannot listen on {address}: {error.strerror}",
                remedy="give an address of this machine and a free port (runtime.host and "
                "runtime.port, or --listen); for port 0 the system chooses one",
            ) from None
        self.address: str = self._router.getsockopt_string(zmq.LAST_ENDPOINT)
        self._endpoints: dict[int, tuple[str, str | None]] = {}  # address and key by peer
        self._dealers: dict[Link, zmq.Socket[bytes]] = {}  # connections that we have made
        self._routes: dict[Link, bytes] = {}  # names of connections that peers have made
        self._answering: set[int] = set()  # peers that were heard last on a connection they made
        self.poller.register(self._router, zmq.POLLIN)

    def listen_locally(self) -> tuple[str, int]:
        """Also listen where only this machine can connect. Return that host and port.

        They stay valid if this machine gets another address.
        """
        self._router.setsockopt(zmq.USE_FD, -1)
        self._router.bind(f"tcp://{LOOPBACK}:*")
        endpoint = self._router.getsockopt_string(zmq.LAST_ENDPOINT)
        return LOOPBACK, int(endpoint.rpartition(":")[2])

    def dial(self, peer: int, address: str, key: str | None = None) -> None:
        """Connect to `peer`, which has to own the public key `key` if we encrypt. ZeroMQ tries
        again until it succeeds. Raises ConfigError if the address or the key is invalid."""
        self.hang_up(peer)
        self._answering.discard(peer)
        self._endpoints[peer] = address, key
        try:
            self._connect(peer, control=False)
        except zmq.ZMQError as error:
            del self._endpoints[peer]
            raise ConfigError(
                f"cannot connect to worker {peer} at {address[:80]}: {error.strerror}",
                remedy="check its address, such as tcp://10.0.0.1:5555, and its key in the "
                "topology's file",
            ) from None

    def hang_up(self, peer: int) -> None:
        """Close our connections to `peer`, if there are any. Messages that wait are dropped."""
        self._handshakes.forget(peer)
        self._endpoints.pop(peer, None)
        for control in (False, True):
            dealer = self._dealers.pop((peer, control), None)
            if dealer is not None:
                self.poller.unregister(dealer)
                dealer.close(linger=0)

    def ban(self, peer: int) -> None:
        """Never use the present connections of `peer` again, even if another gets its number."""
        self.hang_up(peer)
        for control in (False, True):
            self._routes.pop((peer, control), None)
        if self._curve is not None:
            self._curve.bans[peer] += 1

    def has_connected(self, peer: int) -> bool:
        """Return whether the address of `peer` has accepted our connection."""
        return peer in self._endpoints and self._handshakes.has_connected(peer)

    def _connect(self, peer: int, control: bool) -> zmq.Socket[bytes]:
        dealer = new_socket(self._context, zmq.DEALER, self._frame_bytes)
        address, key = self._endpoints[peer]
        name = self._name + b"/%d" % peer
        if control:
            name += BEATS
        try:
            if self._curve is not None:
                assert key is not None
                self._curve.secure_client(dealer, key)
                name = secrets.token_hex(16).encode() + b"/" + name
            dealer.setsockopt(zmq.ROUTING_ID, name)
            if control:
                dealer.setsockopt(zmq.IMMEDIATE, 1)
                dealer.setsockopt(zmq.SNDHWM, CONTROL_HIGH_WATER)
            else:
                self._handshakes.watch(dealer, peer)
            dealer.connect(check_port(address))
        except zmq.ZMQError:
            self._handshakes.forget(peer)
            dealer.close(0)
            raise
        self._dealers[peer, control] = dealer
        self.poller.register(dealer, zmq.POLLIN)
        return dealer

    def has_route_to(self, peer: int) -> bool:
        """Return whether there is a connection to `peer`, made by either end."""
        return peer in self._endpoints or (peer, False) in self._routes

    def remember_route(self, peer: int, route: bytes) -> None:
        """Remember the incoming connection `route` of `peer`, and send to that peer over it."""
        self._routes[peer, route.endswith(BEATS)] = route
        self._answering.add(peer)

    def send(self, peer: int, frames: list[Any], control: bool = False) -> bool:
        """Send a message; return False if that is not possible now. The memory of a payload must
        not change afterwards.

        `control` messages (heartbeats and receipts) use the second connection if there is one.
        We connect it when it is first needed.
        """
        if peer in self._endpoints and peer not in self._answering:
            dealer = self._dealers.get((peer, control)) or self._connect(peer, control)
            return send(dealer, frames)
        route = self._routes.get((peer, control))
        if route is not None and self.answer(route, frames):
            return True
        if control:
            return self.send(peer, frames)
        self._answering.discard(peer)  # its connection may be gone
        return False

    def answer(self, route: bytes, frames: list[Any]) -> bool:
        """Send a message over the connection `route` that a peer has made."""
        return send(self._router, [route, *frames])

    def receive(self, at_most: int) -> Iterator[ReceivedMessage]:
        """Yield the messages that have arrived, up to `at_most` from each connection. Heartbeat
        connections come first."""
        for frames in receive_messages(self._router, at_most):
            owner = None
            if self._curve is not None:
                owner, bans = map(int, str(frames[-1].get("User-Id")).split())
                if bans < self._curve.bans[owner]:
                    continue
            yield ReceivedMessage(
                None, frames[0].bytes, frame_contents(frames[1:]), owner, frames[-1]
            )
        ready = dict(self.poller.poll(0))  # much cheaper than trying to read from each socket
        dealers = [(link, dealer) for link, dealer in self._dealers.items() if dealer in ready]
        for (peer, _), dealer in sorted(dealers, key=lambda each: not each[0][1]):
            for frames in receive_messages(dealer, at_most):
                self._answering.discard(peer)
                yield ReceivedMessage(peer, b"", frame_contents(frames))

    def refusals(self) -> Iterator[FailedHandshake]:
        """Check the keys of peers that connect to us; yield the handshakes that have failed."""
        if self._curve is not None:
            for why in self._curve.check_keys():
                yield FailedHandshake(None, why)
        for peer, cause in self._handshakes.failures():
            if peer is None:
                yield FailedHandshake(
                    None, "a peer has connected without a key, or with a wrong one"
                )
            else:
                own_key = self._curve.public if self._curve is not None else None
                address = self._endpoints[peer][0]
                why = f"worker {peer} at {address} {describe_cause(cause, own_key)}"
                yield FailedHandshake(peer, why, final=cause != "closed")

    def close(self, linger_ms: int = 1000) -> None:
        self._context.destroy(linger=linger_ms)


def check_port(address: str) -> str:
    """Return `address`. Raises ZMQError for a port above 65535, which ZeroMQ would truncate."""
    port = address.rpartition(":")[2]
    if address.startswith("tcp:") and port.isdecimal() and int(port) > PORTS:
        raise zmq.ZMQError(errno.EINVAL, f"there is no port {port}: ports are 1 to {PORTS}")
    return address


def new_socket[Socket: zmq.Socket[Any]](
    context: zmq.Context[Socket], kind: int, frame_bytes: int
) -> Socket:
    """Return a socket that limits frames to `frame_bytes`, has short queues, and reconnects with a
    backoff from 0.1 to 2 s."""
    socket = context.socket(kind)
    socket.setsockopt(zmq.SNDHWM, HIGH_WATER)
    socket.setsockopt(zmq.RCVHWM, HIGH_WATER)
    socket.setsockopt(zmq.MAXMSGSIZE, frame_bytes)
    socket.setsockopt(zmq.RECONNECT_IVL, 100)
    socket.setsockopt(zmq.RECONNECT_IVL_MAX, 2000)
    socket.setsockopt(zmq.IPV6, 1)
    for option, value in tcp.KEEP_ALIVE:
        socket.setsockopt(option, value)
    return socket


def new_router(context: zmq.Context[Any], frame_bytes: int) -> zmq.Socket[bytes]:
    """Return a ROUTER that reports if it cannot send; a new connection replaces an older one of the
    same name."""
    router: zmq.Socket[bytes] = new_socket(context, zmq.ROUTER, frame_bytes)
    router.setsockopt(zmq.ROUTER_MANDATORY, 1)
    router.setsockopt(zmq.ROUTER_HANDOVER, 1)
    return router


def send(socket: zmq.Socket[bytes], frames: list[Any]) -> bool:
    """Send a message; return False if that is not possible now."""
    try:
        socket.send_multipart(frames, zmq.NOBLOCK, copy=False)
    except zmq.ZMQError as error:
        if error.errno in (zmq.EAGAIN, zmq.EHOSTUNREACH):
            return False
        raise
    return True


def receive_messages(socket: zmq.Socket[bytes], at_most: int) -> Iterator[list[zmq.Frame]]:
    """Yield up to `at_most` messages that have arrived, without blocking."""
    for _ in range(at_most):
        try:
            yield socket.recv_multipart(zmq.NOBLOCK, copy=False)
        except zmq.Again:
            return


def frame_contents(frames: list[zmq.Frame]) -> list[Any]:
    """Return the contents of frames without copying them."""
    return [frame.buffer for frame in frames]
