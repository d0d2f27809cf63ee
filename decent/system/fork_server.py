"""Start workers as forks of a server that has imported torch once: Linux's fast path.

If the server dies, they live on. So the operating system tells whether a worker lives, and the
server is only asked for its exit code.
"""

import atexit
import multiprocessing
import os
import signal
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from multiprocessing import forkserver, resource_tracker, util
from multiprocessing.connection import wait
from pathlib import Path
from types import ModuleType, TracebackType
from typing import Any

from decent import environ
from decent.errors import RuntimeFault
from decent.system import FAST_PATHS
from decent.system.signals import SIGNALS

PRELOADED = "decent.process.warm"
"""the module that the server imports"""
MAX_SOCKET_FOLDER = 60
"""characters in the name of a folder for sockets: the system allows some 100 for a socket's path"""
SHORT = "/tmp"
SOCKETS = "DECENT_SOCKETS"
"""environment variable that names this folder to the fork server, which removes it (see `warm`)"""
THREADS = "OMP_NUM_THREADS"
"""environment variable from which torch takes its number of threads"""
HASH_SEED = "PYTHONHASHSEED"
UNKNOWN = 255
"""stands for the exit code of a process if the fork server has ended"""
EXIT_CODE_S = 2.0
"""how long to wait for the exit code of a process that has ended"""
_lock = threading.Lock()
"""held for calls of multiprocessing that may collect ended processes: it does so in any thread"""
_plain_excepthook = sys.excepthook


def worker_variables() -> dict[str, str]:
    """Return the environment variables with which the interpreter of a worker starts.

    It has one thread, because a fork has none of its parent's. Unless the user has chosen a seed
    for hashes, all have the same, so that a `set` of texts has one order on all machines.
    """
    return {THREADS: "1", HASH_SEED: os.environ.get(HASH_SEED) or "0"}


def prepare() -> None:
    """Start the fork server, which imports torch for all workers, unless it runs already.

    Signals that ask to stop are blocked in the server, as it must not end before its children.
    These unblock them. Without the fast paths there is no server.
    """
    if not FAST_PATHS:
        return
    with _lock:
        before = tempfile.tempdir
        tempfile.tempdir = socket_folder()
        try:
            sockets = util.get_temp_dir()  # all processes started from here use it
        finally:
            tempfile.tempdir = before
        multiprocessing.get_context("forkserver").set_forkserver_preload([PRELOADED])
        resource_tracker.ensure_running()  # before signals are blocked, as its start unblocks them
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
        try:
            with environ.lock, environ.temporarily({SOCKETS: sockets, **worker_variables()}):
                forkserver.ensure_running()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def prepare_early() -> None:
    """Start the fork server ahead of time, because importing torch is slow.

    If no worker is ever started, the server is stopped when this program exits.
    """
    if FAST_PATHS:
        prepare()
        atexit.register(_end_unused_server)


def _end_unused_server() -> None:
    server = forkserver._forkserver._forkserver_pid  # type: ignore[attr-defined]
    if not ForkedChild.started and server is not None:
        os.kill(server, signal.SIGKILL)


def socket_folder() -> str:
    """Return the folder for temporary sockets: TMPDIR, unless its path is too long for them."""
    folder = tempfile.gettempdir()
    if len(folder) > MAX_SOCKET_FOLDER and Path(SHORT).is_dir():
        return SHORT
    return folder


@contextmanager
def _without_main_module() -> Iterator[None]:
    """Keep processes that start in the `with` block from importing the parent's `__main__`.

    multiprocessing imports it in each child. A program that starts a run, and does not check
    `__name__`, would start it again there. Workers need nothing from it.
    """
    main = sys.modules["__main__"]
    sys.modules["__main__"] = ModuleType("__main__")
    try:
        yield
    finally:
        sys.modules["__main__"] = main


def show_server_error(
    kind: type[BaseException], error: BaseException, traceback: TracebackType | None
) -> None:
    """Print an error of the fork server, unless it only says that a request was empty.

    That happens if Ctrl-C reaches the parent while it asks for a process.
    """
    if not isinstance(error, EOFError):
        _plain_excepthook(kind, error, traceback)


def _run_in_own_group(main: Callable[..., None], *arguments: Any) -> None:
    sys.excepthook = _plain_excepthook  # the server has `show_server_error`
    os.setpgrp()  # so that only the parent receives Ctrl-C, and passes it on
    main(*arguments)


class ForkedChild:
    """A child process, forked by the fork server, that runs `main(*arguments, pipe)`.

    The parent's end of the pipe is `self.pipe`. Raises RuntimeFault if it cannot be started.
    """

    started = False
    """whether this program has started any"""

    def __init__(self, main: Callable[..., None], *arguments: Any) -> None:
        ForkedChild.started = True
        context = multiprocessing.get_context("forkserver")
        self.pipe, theirs = context.Pipe()
        self._process = context.Process(
            target=_run_in_own_group, args=(main, *arguments, theirs), daemon=False
        )
        try:
            with _lock, _without_main_module():
                self._process.start()
        except (EOFError, OSError) as error:
            raise RuntimeFault(
                "the worker cannot be started, because the fork server has ended "
                f"({str(error) or type(error).__name__})"
            ) from None
        theirs.close()
        assert self._process.pid is not None
        self.pid = self._process.pid
        self.sentinel = self._process.sentinel
        """becomes ready when the process has ended"""
        with suppress(AttributeError, OSError):  # an old kernel, or it has ended already
            self.sentinel = os.pidfd_open(self.pid)

    @property
    def exitcode(self) -> int | None:
        """The exit code; None while the process lives, UNKNOWN if the fork server has ended."""
        if not wait([self.sentinel], 0):
            return None
        with _lock:
            self._process.join(EXIT_CODE_S)
        code = self._process.exitcode
        return UNKNOWN if code is None else code

    def interrupt(self) -> None:
        """Let the process act as if Ctrl-C was pressed."""
        if self.exitcode is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGINT)

    def join(self) -> None:
        """Wait until the process has ended."""
        wait([self.sentinel])
