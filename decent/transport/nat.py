"""Finds out which port of this machine is behind a public address that is on no interface.

A cloud translates a public address to a private one, and a host of containers maps an outer port to
another inner one. No table on the machine says so. It connects to the address, and sees whether the
connection arrives at itself.
"""

import secrets
import select
import socket
import time
from collections.abc import Iterable
from contextlib import ExitStack, suppress

PORT = 29_400
"""the usual port of a rendezvous server, to which a router may map any outer port"""
PROBE_S = 2.0
"""how long the connection may take to be made, and then to arrive"""


def port_behind(host: str, port: int, candidates: Iterable[int]) -> int | None:
    """Return the free port among `candidates` to which a host and port lead, or None.

    Some routers do not lead a connection back into their own network. Then it is None too.
    """
    word = f"relay? {secrets.token_hex(8)}\n".encode()  # another machine's server hangs up on it
    with ExitStack() as stack, suppress(OSError, UnicodeError):
        listeners = []
        for candidate in {*candidates}:
            with suppress(OSError):
                listeners.append(stack.enter_context(socket.create_server(("", candidate))))
        sender = stack.enter_context(socket.create_connection((host.strip("[]"), port), PROBE_S))
        sender.sendall(word)
        end_s = time.perf_counter() + PROBE_S
        watched = [sender, *listeners]
        while (left_s := end_s - time.perf_counter()) > 0:
            for ready in select.select(watched, [], [], left_s)[0]:
                if ready is sender:
                    return None
                if ready in listeners:
                    watched.append(stack.enter_context(ready.accept()[0]))
                    continue
                watched.remove(ready)
                with suppress(OSError):  # machines that wait for the server connect too
                    if ready.recv(len(word)) == word:
                        return int(ready.getsockname()[1])
    return None
