"""A helper: a child process that shares memory and a lock with its parent, and ignores signals.

On the fast path it gets their descriptors. It is a new interpreter, unless `fork_early` was called:
a fork starts much faster. Otherwise it is spawned, and opens both by their names.
"""

import os
import pkgutil
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path

from decent.system import FAST_PATHS, memory, signals
from decent.system.channel import SocketConnection, wait
from decent.system.children import Parent
from decent.system.fork import Fork
from decent.system.locks import FamilyLock, PathLock
from decent.system.spawn import SpawnedProcess

Main = Callable[[Connection, int], None]
"""is called with the channel to the parent, and the descriptor of the shared memory"""
Process = Fork | subprocess.Popen[bytes]
ONE_THREAD = {"OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1"}
PARENT_POLL_S = 1.0
_forks: dict[int, tuple[Fork, socket.socket]] = {}
"""by the id of the process that may use it: a fork that waits to be a helper, and its socket"""


def fork_early(main: Main) -> None:
    """On Linux, fork the next helper process now, so that it starts fast later.

    Call this before any code of a user runs: a fork of a process with threads may hang, and one
    with a large model takes long.
    """
    if FAST_PATHS:
        ours, theirs = socket.socketpair()
        _forks[os.getpid()] = Fork(partial(_receive_and_run, main, theirs), theirs.fileno()), ours
        theirs.close()


def start(main: str, shared: int, lock: FamilyLock | None) -> tuple[Process, Connection]:
    """Start a helper process that calls `main`; return the process and a channel to it.

    `main` is "module:function", and `shared` is a descriptor from `memory.create_shared_memory`.
    """
    if not FAST_PATHS:
        arguments = main, memory.shared_memory_path(shared), lock and lock.helper_path
        spawned = SpawnedProcess(_open_and_run, arguments, ONE_THREAD, own_group=False)
        spawned.sentinel.close()
        return spawned.process, spawned.pipe
    process, ours = _forks.pop(os.getpid(), None) or _new_interpreter(main)
    socket.send_fds(ours, [b" "], [shared] if lock is None else [shared, lock.own.descriptor])
    return process, SocketConnection(ours)


def _new_interpreter(main: str) -> tuple[subprocess.Popen[bytes], socket.socket]:
    ours, theirs = socket.socketpair()
    with theirs:
        process = subprocess.Popen(
            [sys.executable, "-m", __name__, main, str(theirs.fileno())],
            pass_fds=[theirs.fileno()],
            stdin=subprocess.DEVNULL,
            env={**os.environ, **ONE_THREAD},
        )
    return process, ours


def _receive_and_run(main: Main, connection: socket.socket) -> None:
    """Receive the shared memory's descriptor, and call `main`; return if the parent exits first."""
    signals.ignore()
    parent = Parent()
    while not wait([connection], PARENT_POLL_S):
        if parent.has_ended:
            return
    try:
        message, descriptors, *_ = socket.recv_fds(connection, 1, 2)
    except ConnectionResetError:
        return
    if message:
        main(SocketConnection(connection), descriptors[0])


def _open_and_run(main: str, name: str, locked: Path | None, channel: Connection) -> None:
    signals.ignore()
    shared = memory.open_by_name(name)
    with ExitStack() as stack:
        if locked is not None:
            lock = stack.enter_context(closing(PathLock(locked)))
            lock.acquire(wait=True)
        pkgutil.resolve_name(main)(channel, shared)


if __name__ == "__main__":
    _receive_and_run(pkgutil.resolve_name(sys.argv[1]), socket.socket(fileno=int(sys.argv[2])))
