"""Start, watch and end the processes of workers."""

import os
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from decent.system import FAST_PATHS
from decent.system.fork_server import ForkedChild, worker_variables
from decent.system.spawn import SpawnedProcess


class Child:
    """A child process that runs `main(*arguments, pipe)`, with a pipe to its parent.

    The parent's end is `self.pipe`. Raises RuntimeFault if the process cannot be started.
    `sentinel` can be read when the process has ended, and `interrupt()` acts as Ctrl-C there.
    With environment `variables`, it is a new interpreter that loads its libraries with them.
    """

    def __init__(self, main: Callable[..., None], *arguments: Any, **variables: str) -> None:
        self._process: ForkedChild | SpawnedProcess
        if FAST_PATHS and not variables:
            self._process = ForkedChild(main, *arguments)
        else:
            variables = worker_variables() | variables
            self._process = SpawnedProcess(main, arguments, variables, own_group=True)
        self.pid = self._process.pid
        self.pipe = self._process.pipe
        self.sentinel = self._process.sentinel
        self.interrupt = self._process.interrupt
        self.join = self._process.join

    @property
    def exitcode(self) -> int | None:
        """The exit code; None while the process lives."""
        return self._process.exitcode

    @property
    def stopped(self) -> bool:
        """Whether the process is suspended, by SIGSTOP or a debugger."""
        import psutil

        try:
            status = psutil.Process(self.pid).status()
        except psutil.Error:
            return False
        return status in (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP)

    def find_program(self, library: str, ignored: Sequence[str]) -> list[str]:
        """Return the command line of this process or a descendant that has loaded `library`.

        Command lines that contain one of the texts `ignored` do not count. The result is empty if
        there is none, and on macOS, which does not list the libraries of a process.
        """
        import psutil

        with suppress(psutil.Error):
            root = psutil.Process(self.pid)
            for process in (root, *root.children(recursive=True)):
                with suppress(psutil.Error, OSError, AttributeError):
                    words: list[str] = process.cmdline()
                    if any(text in word for text in ignored for word in words):
                        continue
                    if any(library in os.path.basename(m.path) for m in process.memory_maps()):
                        return words
        return []

    def kill(self) -> None:
        """End the process at once, with all processes that it has started."""
        if self.exitcode is None:
            kill_with_descendants(self.pid)


def kill_with_descendants(pid: int) -> None:
    """End a process at once, with all processes that it has started."""
    if sys.platform == "win32":
        import psutil

        with suppress(psutil.Error):
            parent = psutil.Process(pid)
            for process in (parent, *parent.children(recursive=True)):
                with suppress(psutil.Error):
                    process.kill()
    else:
        for kill in (os.killpg, os.kill):  # it may have no process group of its own yet
            with suppress(ProcessLookupError, PermissionError):
                kill(pid, signal.SIGKILL)


def signal_descendant(pid: int, number: int) -> bool:
    """Send a signal to `pid` if it is a living descendant of this process, and return whether it
    was sent. Windows has no such signals."""
    import psutil

    if sys.platform != "win32":
        for process in psutil.Process().children(recursive=True):
            with suppress(psutil.Error):
                if process.pid == pid and process.status() != psutil.STATUS_ZOMBIE:
                    process.send_signal(number)
                    return True
    return False


def after_fork(function: Callable[[], None]) -> None:
    """Call `function` in each process that this one forks."""
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=function)


class Parent:
    """The process that has started this one."""

    def __init__(self) -> None:
        self._pid = os.getppid()

    @property
    def has_ended(self) -> bool:
        """True if the parent has ended, even if its forks keep its sockets open. Always False on
        Windows, where the closed socket is the only sign."""
        return sys.platform != "win32" and os.getppid() != self._pid
