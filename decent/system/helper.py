"""A helper: a child process that shares memory and a lock with its parent, and ignores signals.

On the fast path it gets their descriptors. It is a new interpreter, unless `fork_early` was called:
a fork starts much faster. Otherwise it is spawned, and opens both by their names.
"""

import math
import os
import pkgutil
import signal
import socket
import subprocess
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NoReturn

from decent.system import FAST_PATHS, memory, signals
from decent.system.channel import SocketConnection, wait
from decent.system.children import Parent
from decent.system.fork_server import UNKNOWN
from decent.system.locks import FamilyLock, PathLock
from decent.system.spawn import FAILED, SpawnedProcess

Main = Callable[[Connection, int], None]
"""is called with the channel to the parent, and the descriptor of the shared memory"""
type Process = Fork | subprocess.Popen[bytes]
ONE_THREAD = {"OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1"}
PARENT_POLL_S = 1.0
POLL_S = 0.01
_forks: dict[int, tuple[Fork, socket.socket]] = {}
"""by the id of the process that may use it: a fork that waits to be a helper, and its socket"""


class Fork:
    """A copy of this process that runs `main()` and ends.

    Of the open descriptors it has only the standard streams and `keep`. Its methods are those of
    `subprocess.Popen`.
    """

    def __init__(self, main: Callable[[], object], keep: int) -> None:
        self._code: int | None = None
        self.pid = os.fork()
        if self.pid == 0:
            _run_and_exit(main, keep)

    def poll(self) -> int | None:
        """Return the exit code; None while it runs, UNKNOWN if other code has reaped it."""
        if self._code is None:
            try:
                pid, status = os.waitpid(self.pid, os.WNOHANG)
            except ChildProcessError:
                self._code = UNKNOWN
            else:
                self._code = os.waitstatus_to_exitcode(status) if pid else None
        return self._code

    def wait(self, timeout: float = math.inf) -> int:
        """Wait for the end of the process, and return its exit code. Raises TimeoutExpired."""
        end_s = time.perf_counter() + timeout
        while (code := self.poll()) is None:
            if time.perf_counter() > end_s:
                raise subprocess.TimeoutExpired("fork", timeout)
            time.sleep(POLL_S)
        return code

    def kill(self) -> None:
        """End the process with SIGKILL."""
        if self.poll() is None:
            os.kill(self.pid, signal.SIGKILL)


def _run_and_exit(main: Callable[[], object], keep: int) -> NoReturn:
    """Run `main()` in a forked child, and exit without calling the parent's `atexit` handlers."""
    code = FAILED
    try:
        os.closerange(3, keep)
        os.closerange(keep + 1, os.sysconf("SC_OPEN_MAX"))
        main()
        code = 0
    except BaseException:
        traceback.print_exc()
    finally:
        with suppress(OSError, ValueError):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(code)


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
