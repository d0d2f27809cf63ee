"""A proxy between the workers of a run: all connections go to it, and it makes its own to the
peers.

One ROUTER listens for all workers. For each connection to it, one DEALER connects to the real
address under the same name, so the peer takes it for the worker behind it (see `zeromq`). The proxy
hands out the messages that arrive, and sends those that it is given: what happens to them in
between is decided elsewhere. Nothing blocks; a message that cannot be sent is dropped. It works
only without CURVE, which is made to detect a proxy.
"""

import math
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import zmq

from decent.transport.zeromq import (
    BEATS,
    new_router,
    new_socket,
    parse_route,
    receive_messages,
    send,
)

UNNAMED = b"\0"
"""how ZeroMQ begins the name of a connection that a newer one of the same name has replaced"""


class Direction(NamedTuple):
    """One direction of the proxied connection `route`; `up` is from client to listener."""

    route: bytes
    up: bool

    @property
    def edge(self) -> tuple[int, int]:
        """The two workers of this connection: the one that listens, then the one that connects."""
        _, source, _, dialled = parse_route(self.route)
        return int(dialled), int(source)


class Proxy:
    """A ZeroMQ proxy between workers. `address_of` returns a worker's real address, or None."""

    def __init__(self, address_of: Callable[[int], str | None], frame_bytes: int) -> None:
        self._context = zmq.Context()
        self._address_of = address_of
        self._frame_bytes = frame_bytes
        self._poller = zmq.Poller()
        self._router = new_router(self._context, frame_bytes)
        self._poller.register(self._router, zmq.POLLIN)
        self.address = self.add_address()
        self._dealers: dict[bytes, tuple[str, zmq.Socket[Any]]] = {}  # address and socket by route

    def add_address(self) -> str:
        """Listen at one more address, and return it."""
        self._router.bind("tcp://127.0.0.1:*")
        return self._router.getsockopt_string(zmq.LAST_ENDPOINT)

    def wait(self, at_most_s: float) -> None:
        """Wait until a message arrives."""
        self._poller.poll(max(0, math.ceil(1000 * at_most_s)))

    def receive(self, at_most: int) -> Iterator[tuple[Direction, list[bytes]]]:
        """Yield the messages that have arrived, up to `at_most` from each connection."""
        for frames in receive_messages(self._router, at_most):
            route, *rest = (frame.bytes for frame in frames)
            if not route.startswith(UNNAMED):
                yield Direction(route, True), rest
        for route, (_, dealer) in list(self._dealers.items()):
            for frames in receive_messages(dealer, at_most):
                yield Direction(route, False), [frame.bytes for frame in frames]

    def send(self, direction: Direction, frames: list[bytes]) -> bool:
        """Send a message; return False if that is not possible now."""
        if not direction.up:
            return send(self._router, [direction.route, *frames])
        if direction.route not in self._dealers and not self._connect(direction):
            return False
        _, dealer = self._dealers[direction.route]
        return send(dealer, frames)

    def close_stale_connections(self) -> None:
        """Close connections to old addresses: a worker that restarts has a new one."""
        for route, (address, _) in list(self._dealers.items()):
            peer, _ = Direction(route, True).edge
            if self._address_of(peer) != address:
                self._disconnect(route)

    def close(self) -> None:
        self._context.destroy(linger=0)

    def _connect(self, direction: Direction) -> bool:
        """Connect the proxy to the target worker. Return False if its address is unknown.

        A worker has two connections to a peer, one of them for heartbeats. If it makes one again
        under a new name, the old one is closed.
        """
        peer, _ = direction.edge
        address = self._address_of(peer)
        if address is None:
            return False
        for route in list(self._dealers):
            same_kind = route.endswith(BEATS) == direction.route.endswith(BEATS)
            if same_kind and Direction(route, True).edge == direction.edge:
                self._disconnect(route)
        dealer = new_socket(self._context, zmq.DEALER, self._frame_bytes)
        dealer.setsockopt(zmq.ROUTING_ID, direction.route)
        dealer.connect(address)
        self._poller.register(dealer, zmq.POLLIN)
        self._dealers[direction.route] = address, dealer
        return True

    def _disconnect(self, route: bytes) -> None:
        _, dealer = self._dealers.pop(route)
        self._poller.unregister(dealer)
        dealer.close(0)
