"""Processes of one machine: how they are asked to stop, and how they are forked and watched.

SIGINT, SIGTERM and SIGHUP ask a run to stop, whether they reach the supervisor, one worker, or all.
A worker that trains notes the first signal, and saves its state in the next `Gossip.step()`; if the
signal has ended the script, because its data loader's processes received it too, in
`Gossip.close()`. It leaves only when all workers have saved theirs, so their checkpoints are
consistent. At any other time, and from the second signal on, KeyboardInterrupt is raised.
Schedulers send a signal to every process of a job, and the supervisor sends it again: signals
within SAME_S count as one.

Workers are forks of a server that has imported torch once. If the server dies, they live on. So the
operating system tells whether a worker lives, and the server is only asked for its exit code.
"""

from __future__ import annotations

import atexit
import math
import multiprocessing
import os
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from multiprocessing import forkserver, resource_tracker, util
from multiprocessing.connection import wait
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any

from decent.errors import DecentError, RuntimeFault

PAUSE_S = 0.05
LEAVE_S = 5.0
"""how long a thread that trains may take to leave after this process was asked to stop"""
SAME_S = 3.0
"""signals within this time belong to one request to stop"""
LOADER_ENDED = "DataLoader worker"
"""a part of torch's errors about a process of a data loader that has ended"""
INTERRUPTED, FAILED, MISUSED = 130, 1, 2
"""exit codes of workers: stopped by a signal, failed, and invalid input"""
SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class Stop:
    """Handles signals that ask this process to stop.

    `asked` is true from the first signal on. `patient` is true while a signal is only noted,
    because the training loop will look. `leave` is true once KeyboardInterrupt was raised.
    """

    def __init__(self) -> None:
        self.asked = False
        self.patient = False
        self.leave = False
        self._kept = False
        self._heard_s = -math.inf
        self._pid = os.getpid()
        self._trainer = threading.main_thread()

    def listen(self) -> None:
        """Install the signal handler, even if the shell that started us has ignored or blocked the
        signals."""
        self._pid = os.getpid()
        for number in SIGNALS:
            signal.signal(number, self._on_signal)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)

    def heed(self, keep: Callable[[], None], meanwhile: Callable[[], None]) -> None:
        """If this process was asked to stop, call `keep` to save its state, and then call
        `meanwhile` again and again until the next signal.

        That signal raises KeyboardInterrupt in the main thread. If another thread trains, it is
        ended by SystemExit, here or when it calls this the next time.
        """
        self._trainer = threading.current_thread()
        in_main = self._trainer is threading.main_thread()
        if self.asked and self.patient:
            self.patient = False
            try:
                keep()
            except (DecentError, OSError) as error:
                print(f"the state could not be saved: {error}", flush=True)
            self._kept = True
            while in_main or not self.leave:
                meanwhile()
                time.sleep(PAUSE_S)
        if self.leave and not in_main:
            raise SystemExit

    def expect_after(self, error: BaseException | None) -> None:
        """Wait a moment for a signal, if `error` says that a process of a data loader has ended.

        A scheduler signals the processes of a job one after another, and that one may be the first.
        """
        if isinstance(error, RuntimeError) and LOADER_ENDED in str(error):
            end_s = time.monotonic() + SAME_S
            while not self.asked and time.monotonic() < end_s:
                time.sleep(PAUSE_S)

    def wait_for_trainer(self) -> None:
        """Wait until the thread that trains has left, if it is another than this one."""
        if self._trainer is not threading.current_thread():
            self._trainer.join(LEAVE_S)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if os.getpid() != self._pid:  # a process that the script has forked
            signal.signal(number, signal.SIG_DFL)
            os.kill(os.getpid(), number)
            return
        now_s = time.monotonic()
        if not self._kept and now_s < self._heard_s + SAME_S:
            return
        asked_before = self.asked
        self.asked = True
        self._heard_s = now_s
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # torch raises if a data loader ends
        if asked_before or not self.patient:
            self.patient = False
            self._kept = False
            self.leave = True
            raise KeyboardInterrupt


@contextmanager
def as_interrupts() -> Iterator[list[int]]:
    """Let all signals that ask to stop raise KeyboardInterrupt, and yield a list of those received.

    That includes SIGINT if the shell ignores it, as it does for background processes. SIGHUP stays
    ignored if it was, because nohup does that. In threads other than the main one nothing changes.
    """
    received: list[int] = []

    def interrupt(number: int, frame: object) -> None:
        received.append(number)
        raise KeyboardInterrupt

    if threading.current_thread() is not threading.main_thread():
        yield received
        return
    before = {}
    for number in SIGNALS:
        handler = signal.getsignal(number)
        if number == signal.SIGHUP and handler == signal.SIG_IGN:
            continue
        before[number] = handler
        signal.signal(number, interrupt)
    try:
        yield received
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


# the fork server and its children

MAX_SOCKET_FOLDER = 60
"""characters in the name of a folder for sockets: the system allows some 100 for a socket's path"""
SHORT = "/tmp"
SOCKETS = "DECENT_SOCKETS"
"""environment variable that names this folder to the fork server, which removes it (see `warm`)"""
THREADS = "OMP_NUM_THREADS"
"""environment variable from which torch takes its number of threads"""
UNKNOWN = 255
"""stands for the exit code of a process if the fork server has ended"""
EXIT_CODE_S = 2.0
"""how long to wait for the exit code of a process that has ended"""
_lock = threading.Lock()
"""held for calls of multiprocessing that may collect ended processes: it does so in any thread"""


def prepare() -> None:
    """Start the fork server, which imports torch for all workers, unless it runs already.

    Signals that ask to stop are blocked in the server, as it must not end before its children.
    These unblock them.
    """
    with _lock:
        before = tempfile.tempdir
        tempfile.tempdir = socket_folder()
        try:
            sockets = util.get_temp_dir()  # all processes started from here use it
        finally:
            tempfile.tempdir = before
        multiprocessing.get_context("forkserver").set_forkserver_preload(
            ["decent.runtime.process.warm"]
        )
        resource_tracker.ensure_running()  # before signals are blocked, as its start unblocks them
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
        ours = dict(os.environ)
        os.environ.update({SOCKETS: sockets, THREADS: "1"})  # a fork has none of its threads
        try:
            forkserver.ensure_running()
        finally:
            os.environ.clear()
            os.environ.update(ours)
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def prepare_early() -> None:
    """Start the fork server while this program still reads its input, because importing torch takes
    long. If it never starts a worker, it ends the server at its own end."""
    prepare()
    atexit.register(_end_unused_server)


def _end_unused_server() -> None:
    server = forkserver._forkserver._forkserver_pid  # type: ignore[attr-defined]
    if not Child.started and server is not None:
        os.kill(server, signal.SIGKILL)


def socket_folder() -> str:
    """Return the folder for temporary sockets: TMPDIR, unless its path is too long for them."""
    folder = tempfile.gettempdir()
    if len(folder) > MAX_SOCKET_FOLDER and Path(SHORT).is_dir():
        return SHORT
    return folder


@contextmanager
def _without_main_module() -> Iterator[None]:
    """Let processes that start in this block not import the program that runs here.

    multiprocessing imports it in each child. A program that starts a run, and does not check
    `__name__`, would start it again there. Workers need nothing from it.
    """
    main = sys.modules["__main__"]
    sys.modules["__main__"] = ModuleType("__main__")
    try:
        yield
    finally:
        sys.modules["__main__"] = main


class Child:
    """A child process that runs `main(*arguments, pipe)`; `pipe` is its end of `self.pipe`. Raises
    RuntimeFault if it cannot be started."""

    started = False
    """whether this program has started any"""

    def __init__(self, main: Callable[..., None], *arguments: Any) -> None:
        Child.started = True
        context = multiprocessing.get_context("forkserver")
        self.pipe, theirs = context.Pipe()
        self._process = context.Process(target=main, args=(*arguments, theirs), daemon=False)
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
        with suppress(AttributeError, OSError):  # not on Linux, or it has ended already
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

    def signal(self, number: signal.Signals, group: bool = False) -> None:
        """Send a signal to the process; with `group` also to all processes that it has started."""
        if self.exitcode is None:
            with suppress(ProcessLookupError):
                if group:
                    os.killpg(self.pid, number)
                else:
                    os.kill(self.pid, number)

    @property
    def stopped(self) -> bool:
        """Whether the process is suspended, by SIGSTOP or a debugger."""
        try:
            text = Path(f"/proc/{self.pid}/stat").read_text()
        except OSError:
            return False
        return text.rpartition(")")[2].split()[0] in "Tt"

    def join(self) -> None:
        """Wait until the process has ended."""
        wait([self.sentinel])
