"""Joins two sockets: what arrives at one is sent by the other, in both directions.

On the fast path the kernel moves the bytes through a pipe; otherwise they pass through a buffer of
this process. Either holds little, and nothing is read while it is full. So a slow receiver slows
its sender down, as on a direct connection.
"""

import asyncio
import os
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress

from decent.system import FAST_PATHS

PIPE_BYTES = 1 << 18
"""the most bytes that wait between the two sockets, in each direction"""
F_SETPIPE_SZ = 1031
"""Linux: sets the size of a pipe"""
FLAGS = os.SPLICE_F_NONBLOCK | os.SPLICE_F_MOVE if FAST_PATHS else 0


async def join(one: socket.socket, other: socket.socket) -> None:
    """Copy between two sockets that do not block, until both directions have ended or one fails.
    Closes both sockets."""
    tasks = [asyncio.create_task(copy(*pair)) for pair in ((one, other), (other, one))]
    try:
        await asyncio.gather(*tasks)
    except OSError:
        pass  # one end has gone, which the other learns when its socket is closed
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        one.close()
        other.close()


async def copy(source: socket.socket, target: socket.socket) -> None:
    """Send everything that `source` receives through `target`, and then the end of the stream."""
    if FAST_PATHS:
        await _copy_in_kernel(source, target)
    else:
        await _copy_through_buffer(source, target)
    with suppress(OSError):  # its other direction has ended, too
        target.shutdown(socket.SHUT_WR)


async def _copy_through_buffer(source: socket.socket, target: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    buffer = memoryview(bytearray(PIPE_BYTES))
    while count := await loop.sock_recv_into(source, buffer):
        await loop.sock_sendall(target, buffer[:count])


async def _copy_in_kernel(source: socket.socket, target: socket.socket) -> None:
    import fcntl

    exit_end, entry_end = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        with suppress(OSError):  # beyond the user's limit pipes stay as small as they are
            fcntl.fcntl(entry_end, F_SETPIPE_SZ, PIPE_BYTES)
        while held := await _splice(source.fileno(), entry_end, lambda: readable(source)):
            while held:
                held -= await _splice(exit_end, target.fileno(), lambda: writable(target))
    finally:
        os.close(exit_end)
        os.close(entry_end)


async def _splice(source: int, target: int, wait: Callable[[], Awaitable[None]]) -> int:
    """Move bytes between two descriptors once that is possible; return how many, 0 at the end."""
    while True:
        try:
            return os.splice(source, target, PIPE_BYTES, flags=FLAGS)
        except BlockingIOError:
            await wait()


async def readable(connection: socket.socket) -> None:
    """Wait until `connection` has received something, or has ended."""
    loop = asyncio.get_running_loop()
    await _wait(loop.add_reader, loop.remove_reader, connection.fileno())


async def writable(connection: socket.socket) -> None:
    """Wait until `connection` can send."""
    loop = asyncio.get_running_loop()
    await _wait(loop.add_writer, loop.remove_writer, connection.fileno())


async def _wait(add: Callable[..., None], remove: Callable[[int], bool], descriptor: int) -> None:
    ready = asyncio.Event()
    add(descriptor, ready.set)
    try:
        await ready.wait()
    finally:
        remove(descriptor)
