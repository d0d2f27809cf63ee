"""Copies of a process, made with `os.fork`."""

import math
import os
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn

from decent.system.fork_server import UNKNOWN
from decent.system.spawn import FAILED

POLL_S = 0.01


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
