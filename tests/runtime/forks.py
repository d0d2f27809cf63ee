"""Start communicators as forks of one process that has imported their code.

A new interpreter takes ten times as long, and these tests start a hundred. A worker forks its
communicator too, but pytest has threads, so it must not be the one that is copied.
"""

import os
import socket
import struct
import subprocess
import sys
import threading
from functools import partial

from decent.system import helper
from decent.system.helper import Fork

NUMBER = struct.Struct("i")
"""a request is a process id, or START; the answer is an exit code, RUNS, or the new process id"""
START = 0
RUNS = 1000


class ForkServer:
    """The process that is copied."""

    def __init__(self) -> None:
        self.is_closed = False
        self._lock = threading.Lock()
        self._socket, theirs = socket.socketpair()
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-P", __file__], stdin=theirs, env=os.environ | helper.ONE_THREAD
            )

    def start(self, main: str) -> tuple[Child, socket.socket]:
        """Start a communicator, as `helper._new_interpreter` does."""
        ours, theirs = socket.socketpair()
        with theirs:
            return Child(self, self.ask(START, theirs.fileno())), ours

    def ask(self, request: int, *descriptors: int) -> int:
        with self._lock:
            socket.send_fds(self._socket, [NUMBER.pack(request)], descriptors)
            return NUMBER.unpack(self._socket.recv(NUMBER.size))[0]

    def close(self) -> None:
        self.is_closed = True
        self._process.kill()
        self._process.wait()
        self._socket.close()


class Child(Fork):
    """A child of the server, which alone can ask for its exit code."""

    def __init__(self, server: ForkServer, pid: int) -> None:
        self._server = server
        self.pid = pid

    def poll(self) -> int | None:
        if self._server.is_closed:  # a Gossip that has failed to start is closed only at exit
            return 0
        code = self._server.ask(self.pid)
        return None if code == RUNS else code


def serve(connection: socket.socket) -> None:
    from decent.process.communicator_main import main

    children: dict[int, Fork] = {}
    while True:
        request, descriptors, *_ = socket.recv_fds(connection, NUMBER.size, 1)
        if not request:
            return
        [pid] = NUMBER.unpack(request)
        if pid == START:
            with socket.socket(fileno=descriptors[0]) as theirs:
                child = Fork(partial(helper._receive_and_run, main, theirs), theirs.fileno())
            children[child.pid] = child
            answer = child.pid
        else:
            code = children[pid].poll()
            answer = RUNS if code is None else code
        connection.sendall(NUMBER.pack(answer))


if __name__ == "__main__":
    serve(socket.socket(fileno=0))
