"""Messages between two processes of this machine, over a socket."""

import select
import socket
import sys
from collections.abc import Sequence
from multiprocessing import connection
from typing import Any


class SocketConnection(connection.Connection):
    """A multiprocessing connection over a socket, which can also be polled on Windows."""

    def __init__(self, connected: socket.socket) -> None:
        super().__init__(connected.detach())

    if sys.platform == "win32":

        def poll(self, timeout: float | None = 0.0) -> bool:
            return bool(wait([self], timeout))


def wait(sources: Sequence[Any], timeout_s: float | None = None) -> list[Any]:
    """Wait until one of these channels, sockets or descriptors can be read; return all that can."""
    if sys.platform == "win32":  # its own function is slow, and made for pipes
        return select.select(sources, [], [], timeout_s)[0] if sources else []
    return connection.wait(sources, timeout_s)


def can_send_without_blocking(channel: connection.Connection) -> bool:
    """Return whether a short message can be sent without waiting for the receiver."""
    if sys.platform == "win32":
        return bool(select.select([], [channel], [], 0)[1])
    poll = select.poll()  # select() cannot handle descriptors above 1023
    poll.register(channel, select.POLLOUT)
    return bool(poll.poll(0))
