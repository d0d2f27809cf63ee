"""The relay: connects workers that cannot reach each other, such as those behind two home routers.

Both workers connect to the relay, which copies bytes between their two connections. It cannot read
them: ZeroMQ's handshake, keys and encryption are between the workers.

```
lower number                      relay                       higher number
  relay                      ──▶
                             ◀──  NONCE ADDRESS
  wait NAME PROOF            ──▶
                                                       ◀──  relay
                                  NONCE ADDRESS        ──▶
                                                       ◀──  to NAME PROOF
                             ◀──  go
  go                         ──▶
                                  go                   ──▶
                 from here on, the relay copies bytes in both directions
```

These are lines of text. NAME is the run's name and the number of the lower worker. PROOF shows that
the sender knows the run's token: it signs the nonce and the request. ADDRESS is the one from which
the relay sees the sender. A connection that does not begin with `relay` is passed to `behind`, the
rendezvous server, so both need only one open port.

Strangers learn nothing: a wrong proof closes the connection. They cannot use up its connections
either: each address may have only a few without a proof, and they have to be quick.
"""

import asyncio
import hashlib
import hmac
import re
import secrets
import socket
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from ipaddress import ip_address

from decent.system.resources import allow_many_open_files
from decent.system.sockets import LocalAddress
from decent.system.splice import join, readable
from decent.transport import tcp
from decent.transport.loop_thread import LoopThread

GREETING = b"relay"
REQUEST = re.compile(r"(wait|to) ([\w.+/-]{1,128}) ([0-9a-f]{64})")
LINE_BYTES = 256
"""the most bytes in a line"""
QUICK_S = 5.0
"""how long the relay waits for a line"""
ANSWER_S = 3.0
"""timeout for the answer of a worker that another one wants to reach"""
REFUSAL_S = 2.0
"""how long a client waits to see whether its token is refused"""
MEET_S = 10.0
"""how long a connection to a worker waits for it"""
WAITING = 8
"""connections of one worker that may wait; newer ones replace older ones"""
STRANGERS, ALL_STRANGERS = 64, 1024
"""limits on connections that have sent no request yet: per address, and in total"""
CLIENTS, ALL_CLIENTS = 512, 2048
"""limits on clients of the rendezvous server: per address, and in total"""


def sign_request(token: str, nonce: str, request: str, name: str) -> str:
    """Return the HMAC of a request, which proves that its sender knows `token`."""
    signed = f"{nonce} {request} {name}".encode()
    return hmac.new(token.encode(), signed, hashlib.sha256).hexdigest()


def has_other_token(host: str, port: int, token: str) -> bool:
    """Return whether the relay at a host and port rejects `token`.

    Returns False if no relay answers.
    """
    name = f"test/{secrets.token_hex(8)}"  # no worker waits under this name
    try:
        with socket.create_connection((host.strip("[]"), port), QUICK_S) as connection:
            _request_peer(connection, token, name)
            connection.settimeout(REFUSAL_S)
            return not connection.recv(1)
    except OSError, UnicodeError:  # a relay with this token is silent until the time is over
        return False


def _has_ended(connection: socket.socket) -> bool:
    """Return whether a non-blocking connection is broken, or the other end has closed it."""
    try:
        return not connection.recv(1, socket.MSG_PEEK)
    except OSError as error:
        return not isinstance(error, BlockingIOError)


def address_seen_by(relay: tuple[str, int]) -> str:
    """Return the address from which a relay sees this machine; empty if it does not answer."""
    with (
        suppress(OSError, ValueError),
        socket.create_connection((relay[0].strip("[]"), relay[1]), QUICK_S) as connection,
    ):
        connection.sendall(GREETING + b"\n")
        return str(ip_address(_receive_line(connection).partition(" ")[2]))
    return ""


def connect(relay: tuple[str, int], token: str, name: str) -> socket.socket | None:
    """Connect through a relay to the peer that waits there under `name`. Return a blocking socket,
    or None if that fails."""
    connection = None
    with suppress(OSError, UnicodeError):
        connection = socket.create_connection((relay[0].strip("[]"), relay[1]), QUICK_S)
        tcp.keep_alive(connection)
        _request_peer(connection, token, name)
        connection.settimeout(MEET_S)
        if _receive_line(connection) == "go":
            return connection
    if connection is not None:
        connection.close()
    return None


def _request_peer(connection: socket.socket, token: str, name: str) -> None:
    connection.sendall(GREETING + b"\n")
    nonce = _receive_line(connection).partition(" ")[0]
    connection.sendall(f"to {name} {sign_request(token, nonce, 'to', name)}\n".encode())


def _receive_line(connection: socket.socket) -> str:
    with connection.makefile("rb", buffering=0) as stream:  # which reads nothing beyond the line
        line = stream.readline(LINE_BYTES)
    if not line.endswith(b"\n"):
        raise ConnectionError("the connection has ended within a line")
    return line[:-1].decode("ascii", "replace")


async def read_line(connection: socket.socket, within_s: float | None = QUICK_S) -> str:
    """Return the next line that arrives, without its end, and read nothing beyond it.

    Raises ConnectionError if the connection ends or the line is too long, and TimeoutError.
    """
    loop = asyncio.get_running_loop()
    line = b""
    async with asyncio.timeout(within_s):
        while not line.endswith(b"\n"):
            byte = await loop.sock_recv(connection, 1)
            if not byte or len(line) == LINE_BYTES:
                raise ConnectionError("the connection has ended within a line")
            line += byte
    return line[:-1].decode("ascii", "replace")


async def send_line(connection: socket.socket, line: str) -> None:
    """Send a line of text."""
    await asyncio.get_running_loop().sock_sendall(connection, line.encode() + b"\n")


class ConnectionLimiter:
    """Limits open connections to `of_one` per address and `of_all` in total."""

    def __init__(self, of_one: int, of_all: int) -> None:
        self._of_one = of_one
        self._of_all = of_all
        self.hosts: Counter[str] = Counter()

    @contextmanager
    def count(self, host: str) -> Iterator[None]:
        """Count a connection of `host` in the block. Raises ConnectionError if too many."""
        if self.hosts[host] >= self._of_one or self.hosts.total() >= self._of_all:
            raise ConnectionError("too many connections")
        self.hosts[host] += 1
        try:
            yield
        finally:
            self.hosts[host] -= 1
            if not self.hosts[host]:
                del self.hosts[host]


class Relay:
    """A server that forwards traffic between workers that cannot connect directly.

    `behind` is the address of the rendezvous server that shares its port, if there is one.
    """

    def __init__(
        self, listener: socket.socket, token: str, behind: LocalAddress | None = None
    ) -> None:
        self.port: int = listener.getsockname()[1]
        self._listeners: list[socket.socket] = []
        self._token = token
        self._behind = behind
        self._waiting: dict[str, list[socket.socket]] = defaultdict(list)  # by name, newest last
        self._arrived = asyncio.Condition()
        self._strangers = ConnectionLimiter(STRANGERS, ALL_STRANGERS)  # without a request yet
        self._clients = ConnectionLimiter(CLIENTS, ALL_CLIENTS)  # of the rendezvous server
        allow_many_open_files()
        self._thread = LoopThread("relay")
        self.serve(listener)

    def serve(self, listener: socket.socket) -> None:
        """Accept the connections of a listening socket, until `close` closes it."""
        listener.setblocking(False)
        self._listeners.append(listener)
        self._thread.start(self._accept_connections(listener))

    def close(self) -> None:
        self._thread.close()
        for listener in self._listeners:
            listener.close()
        for connections in self._waiting.values():
            for connection in connections:
                connection.close()

    async def _accept_connections(self, listener: socket.socket) -> None:
        while True:
            try:
                connection, address = await self._thread.loop.sock_accept(listener)
            except OSError:  # no descriptor is left: wait until some connections have ended
                await asyncio.sleep(0.1)
                continue
            tcp.keep_alive(connection)
            self._thread.begin(self._serve(connection, address[0].removeprefix("::ffff:")))

    async def _serve(self, connection: socket.socket, host: str) -> None:
        """Serve one connection, and close it."""
        try:
            with self._strangers.count(host):
                async with asyncio.timeout(QUICK_S):
                    await readable(connection)
                    for_rendezvous = connection.recv(1, socket.MSG_PEEK) != GREETING[:1]
                if not for_rendezvous:
                    request, name = await self._authenticate(connection, host)
            if for_rendezvous:
                with self._clients.count(host):
                    await self._forward_to_rendezvous(connection)
            elif request == "wait":
                await self._hold_until_peer_connects(connection, name)
            else:
                await self._connect_workers(connection, name)
        except OSError:
            connection.close()

    async def _authenticate(self, connection: socket.socket, host: str) -> tuple[str, str]:
        """Return the request of a client that knows the token, and the name in it. Raises OSError
        for all others."""
        if await read_line(connection) != GREETING.decode():
            raise ConnectionError("the client did not send the relay's greeting")
        nonce = secrets.token_hex(16)
        await send_line(connection, f"{nonce} {host}")
        found = REQUEST.fullmatch(await read_line(connection))
        if found is None:
            raise ConnectionError("the client sent a malformed request")
        request, name, proof = found.groups()
        if not hmac.compare_digest(proof, sign_request(self._token, nonce, request, name)):
            raise ConnectionError("authentication failed: the client has the wrong token")
        return request, name

    async def _forward_to_rendezvous(self, connection: socket.socket) -> None:
        """Connect a client with the rendezvous server."""
        if self._behind is None:
            raise ConnectionError("there is no rendezvous server")
        server = socket.socket(self._behind.family)
        server.setblocking(False)
        try:
            await self._thread.loop.sock_connect(server, self._behind.address)
        except OSError:
            server.close()
            raise
        await join(connection, server)

    async def _hold_until_peer_connects(self, connection: socket.socket, name: str) -> None:
        """Keep the connection of a worker until another worker wants to reach it."""
        async with self._arrived:
            if name not in self._waiting:
                self._close_abandoned()
            waiting = self._waiting[name]
            waiting.append(connection)
            if len(waiting) > WAITING:
                waiting.pop(0).close()
            self._arrived.notify_all()

    def _close_abandoned(self) -> None:
        """Close the waiting connections of workers that have gone."""
        for name, waiting in [*self._waiting.items()]:
            for connection in [each for each in waiting if _has_ended(each)]:
                waiting.remove(connection)
                connection.close()
            if not waiting:
                del self._waiting[name]

    async def _connect_workers(self, connection: socket.socket, name: str) -> None:
        """Connect a worker with the one that waits under this name."""
        async with asyncio.timeout(MEET_S):
            other = await self._find_waiting_worker(name)
        await send_line(connection, "go")
        await join(connection, other)

    async def _find_waiting_worker(self, name: str) -> socket.socket:
        """Return a connection of the worker that waits under this name, once it has answered. Those
        that do not answer are left over from a machine that has gone."""
        while True:
            async with self._arrived:
                await self._arrived.wait_for(lambda: self._waiting.get(name))
                connection = self._waiting[name].pop()
                if not self._waiting[name]:
                    del self._waiting[name]
            try:
                await send_line(connection, "go")
                if await read_line(connection, ANSWER_S) == "go":
                    return connection
            except OSError:
                pass
            connection.close()
