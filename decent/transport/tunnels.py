"""One worker's connections through a relay (see `relay`).

ZeroMQ connects only to addresses. So for each peer that is reached through the relay there is a
local socket here: what connects to it is connected with the peer. In the other direction some
connections wait at the relay. When a peer wants one, it is connected with this worker's own ZeroMQ
socket, and another one begins to wait.
"""

import asyncio
import socket
import time
from typing import Literal

from decent.system.sockets import listen_locally
from decent.system.splice import join
from decent.transport import tcp
from decent.transport.loop_thread import LoopThread
from decent.transport.relay import (
    GREETING,
    MEET_S,
    read_line,
    send_line,
    sign_request,
)

WAITING = 2
"""connections that wait at the relay: a peer needs two, for payloads and for heartbeats"""
RETRY_S = 0.5
"""time between two attempts to reach the relay"""
CONNECT_S = 10.0


class Tunnels:
    """Connects worker `me` of `run` through the relay at a host and port.

    `listening` is the host and port of the worker's own ZeroMQ socket.
    """

    def __init__(
        self, relay: tuple[str, int], token: str, run: str, me: int, listening: tuple[str, int]
    ) -> None:
        self.relay = relay
        self.gone_s = 0.0
        """when the relay was found to be gone, as monotonic time; 0 while it is there"""
        self.outside = ""
        """the address from which the relay sees this worker; empty until it is known"""
        self.has_accepted = False
        """whether any peer has connected to this worker through the relay"""
        self._token = token
        self._run = run
        self._listening = listening
        self._listeners: dict[int, tuple[str, socket.socket]] = {}  # address and listener, by peer
        self._serving: dict[socket.socket, asyncio.Task[None]] = {}  # by listener
        self._thread = LoopThread("tunnels")
        for _ in range(WAITING):
            self._thread.start(self._wait_at_relay(self._relay_name(me)))

    def _relay_name(self, worker: int) -> str:
        return f"{self._run}/{worker}"

    def address_of(self, peer: int) -> str:
        """Return the ZeroMQ address at which `peer` is reached through the relay."""
        if peer not in self._listeners:
            listener, address = listen_locally()
            listener.setblocking(False)
            self._listeners[peer] = address, listener
            self._thread.loop.call_soon_threadsafe(self._start_serving, listener, peer)
        return self._listeners[peer][0]

    def forget(self, peer: int) -> None:
        """Close the local socket for `peer`, if there is one."""
        if peer in self._listeners:
            _, listener = self._listeners.pop(peer)
            self._thread.loop.call_soon_threadsafe(self._stop_serving, listener)

    def _start_serving(self, listener: socket.socket, peer: int) -> None:
        task = self._thread.begin(self._serve(listener, self._relay_name(peer)))
        task.add_done_callback(lambda _: listener.close())
        self._serving[listener] = task

    def _stop_serving(self, listener: socket.socket) -> None:
        self._serving.pop(listener).cancel()

    def close(self) -> None:
        self._thread.close()

    async def _serve(self, listener: socket.socket, name: str) -> None:
        """Connect everything that arrives at `listener` with the worker called `name`."""
        while True:
            connection, _ = await self._thread.loop.sock_accept(listener)
            connection.setblocking(False)
            self._thread.begin(self._connect_to_peer(connection, name))

    async def _connect_to_peer(self, connection: socket.socket, name: str) -> None:
        try:
            through = await self._request_from_relay("to", name, MEET_S)
        except OSError:
            connection.close()  # ZeroMQ tries again
            return
        await join(connection, through)

    async def _wait_at_relay(self, name: str) -> None:
        """Wait at the relay until a peer wants to connect, again and again."""
        while True:
            try:
                connection = await self._request_from_relay("wait", name, None)
            except OSError:
                await asyncio.sleep(RETRY_S)
                continue
            self._thread.begin(self._accept_peer(connection))

    async def _accept_peer(self, connection: socket.socket) -> None:
        """Connect a peer with this worker's own socket."""
        try:
            await send_line(connection, "go")
            own = await _connect(*self._listening)
        except OSError:
            connection.close()
            return
        self.has_accepted = True
        await join(connection, own)

    async def _request_from_relay(
        self, request: Literal["wait", "to"], name: str, within_s: float | None
    ) -> socket.socket:
        """Send the relay a request, and return the connection once the relay has answered `go`."""
        try:
            connection = await _connect(*self.relay)
        except OSError:
            self.gone_s = self.gone_s or time.perf_counter()
            raise
        try:
            await send_line(connection, GREETING.decode())
            nonce, _, outside = (await read_line(connection)).partition(" ")
            self.outside = f"[{outside}]" if ":" in outside else outside
            await send_line(
                connection, f"{request} {name} {sign_request(self._token, nonce, request, name)}"
            )
            self.gone_s = 0.0
            if await read_line(connection, within_s) != "go":
                raise ConnectionError("unexpected answer of the relay")
        except BaseException:
            connection.close()
            raise
        return connection


async def _connect(host: str, port: int) -> socket.socket:
    """Return a TCP connection that does not block. Raises OSError and TimeoutError."""
    loop = asyncio.get_running_loop()
    found = await loop.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_STREAM)
    family, kind, protocol, _, address = found[0]
    connection = socket.socket(family, kind, protocol)
    connection.setblocking(False)
    try:
        tcp.keep_alive(connection)
        async with asyncio.timeout(CONNECT_S):
            await loop.sock_connect(connection, address)
    except BaseException:
        connection.close()
        raise
    return connection
