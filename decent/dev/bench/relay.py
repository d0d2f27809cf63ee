"""Benchmark the relay, compared with a direct TCP connection and a simple forwarding loop.

A sender and a receiver are connected in three ways, in turn: directly, through a relay in a process
of its own, and through a process that receives a block and sends it on.
"""

from __future__ import annotations

import socket
import statistics
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from multiprocessing import get_context
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

from decent.transport.relay import GREETING, Relay, sign_request

BLOCK = 1 << 18
TOKEN = "bench"
NAME = "bench/0"
Place = tuple[str, int]


class Copy(NamedTuple):
    """The throughput of one transfer, and the CPU time per GB of the forwarding process."""

    mb_per_s: float
    cpu_s_per_gb: float = 0.0


def bench_relay(mb: int, rounds: int) -> dict[str, Any]:
    """Return throughput and processor time, as medians over `rounds` copies of `mb` megabytes."""
    kinds = {"direct": _time_direct_connection, "relay": _time_relay, "loop": _time_copy_loop}
    copies: dict[str, list[Copy]] = {kind: [] for kind in kinds}
    for _ in range(rounds):
        for kind, copy in kinds.items():
            copies[kind].append(copy(mb * 1_000_000))
    mb_per_s = {
        kind: statistics.median(each.mb_per_s for each in found) for kind, found in copies.items()
    }
    cpu_s = {
        kind: statistics.median(each.cpu_s_per_gb for each in copies[kind])
        for kind in ("relay", "loop")
    }
    return {
        "MB_per_s": mb_per_s,
        "CPU_s_per_GB": cpu_s,
        "relay/direct": mb_per_s["relay"] / mb_per_s["direct"],
        "relay/loop": mb_per_s["relay"] / mb_per_s["loop"],
    }


def _time_direct_connection(size: int) -> Copy:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        place = listener.getsockname()
        seconds = _time_transfer(
            size, lambda: listener.accept()[0], lambda: socket.create_connection(place)
        )
        return Copy(size / seconds / 1e6)


def _time_relay(size: int) -> Copy:
    with _ForwardingProcess(_run_relay) as between:

        def accept_through_relay() -> socket.socket:
            connection = _connect_to_relay(between.place, "wait")
            connection.sendall(b"go\n")
            return connection

        seconds = _time_transfer(
            size, accept_through_relay, lambda: _connect_to_relay(between.place, "to")
        )
        return Copy(size / seconds / 1e6, between.cpu_s() / size * 1e9)


def _time_copy_loop(size: int) -> Copy:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        _ForwardingProcess(_run_copy_loop) as between,
    ):
        between.pipe.send(listener.getsockname())
        place = between.place
        seconds = _time_transfer(
            size, lambda: listener.accept()[0], lambda: socket.create_connection(place)
        )
        return Copy(size / seconds / 1e6, between.cpu_s() / size * 1e9)


def _time_transfer(
    size: int, accept: Callable[[], socket.socket], connect: Callable[[], socket.socket]
) -> float:
    """Return how many seconds `size` bytes take from one end to the other."""
    with ThreadPoolExecutor(1) as pool:
        accepted = pool.submit(accept)
        with connect() as sender, accepted.result() as receiver:
            start_s = time.perf_counter()
            received = pool.submit(_receive_and_discard, receiver, size)
            block = bytes(BLOCK)
            for sent in range(0, size, BLOCK):
                sender.sendall(block[: size - sent])
            received.result()
            return time.perf_counter() - start_s


def _receive_and_discard(connection: socket.socket, size: int) -> None:
    block = bytearray(BLOCK)
    while size:
        size -= connection.recv_into(block, min(size, BLOCK))


def _connect_to_relay(place: Place, request: str) -> socket.socket:
    """Return a connection to the relay, once it has said `go` (see `transport.relay`)."""
    connection = socket.create_connection(place)
    connection.sendall(GREETING + b"\n")
    nonce = _read_line(connection).split()[0]
    connection.sendall(f"{request} {NAME} {sign_request(TOKEN, nonce, request, NAME)}\n".encode())
    answer = _read_line(connection)
    assert answer == "go"
    return connection


def _read_line(connection: socket.socket) -> str:
    line = b""
    while not line.endswith(b"\n"):
        line += connection.recv(1)
    return line.decode().strip()


# the process between the two


class _ForwardingProcess:
    """A forwarding subprocess that runs `serve`, and reports its address through a pipe."""

    def __init__(self, serve: Callable[[Connection], None]) -> None:
        context = get_context("spawn")
        self.pipe, theirs = context.Pipe()
        self._process = context.Process(target=serve, args=(theirs,), daemon=True)

    def __enter__(self) -> _ForwardingProcess:
        self._process.start()
        self.place: Place = self.pipe.recv()
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.join()

    def cpu_s(self) -> float:
        """Return the processor time that the process has used since it listens."""
        self.pipe.send(None)
        return float(self.pipe.recv())


def _run_relay(pipe: Connection) -> None:
    """Run a relay; send its address through `pipe`, and its CPU time when asked."""
    relay = Relay(socket.create_server(("127.0.0.1", 0)), TOKEN)
    start_s = time.process_time()
    pipe.send(("127.0.0.1", relay.port))
    pipe.recv()
    pipe.send(time.process_time() - start_s)


def _run_copy_loop(pipe: Connection) -> None:
    """Accept one connection, and forward its bytes to the address received through `pipe`."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        start_s = time.process_time()
        pipe.send(listener.getsockname())
        target = socket.create_connection(pipe.recv())
        source = listener.accept()[0]
    copying = threading.Thread(target=_forward_bytes, args=(source, target), daemon=True)
    copying.start()
    pipe.recv()
    pipe.send(time.process_time() - start_s)


def _forward_bytes(source: socket.socket, target: socket.socket) -> None:
    block = memoryview(bytearray(BLOCK))
    while count := source.recv_into(block):
        target.sendall(block[:count])
