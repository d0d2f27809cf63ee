"""The signals that ask a process to stop, and what takes their place on Windows."""

from __future__ import annotations

import builtins
import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from types import FrameType, ModuleType
from typing import Any

if sys.platform == "win32":
    SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGBREAK)
else:
    SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def unblock() -> None:
    """Unblock SIGINT, SIGTERM and SIGHUP, which the parent process may have blocked."""
    if sys.platform != "win32":
        signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)


def ignore() -> None:
    """Ignore SIGINT, SIGTERM and the other signals that ask a process to stop."""
    for number in SIGNALS:
        signal.signal(number, signal.SIG_IGN)


def is_ignored_on_purpose(number: int) -> bool:
    """Return whether `nohup` has told this process to ignore the signal."""
    is_hangup = number == getattr(signal, "SIGHUP", None)
    return is_hangup and signal.getsignal(number) == signal.SIG_IGN


def stop_watching_children() -> None:
    """Remove the handler by which torch raises an error when a process of a data loader ends."""
    if sys.platform != "win32":
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)


def interrupt_self() -> None:
    """Act as if Ctrl-C was pressed. May be called in any thread."""
    if sys.platform == "win32":
        signal.raise_signal(signal.SIGINT)  # `os.kill` would end the process
    else:
        os.kill(os.getpid(), signal.SIGINT)


def kill_self() -> None:
    """End this process at once."""
    os.kill(os.getpid(), getattr(signal, "SIGKILL", signal.SIGTERM))


def closing_window_interrupts() -> AbstractContextManager[None]:
    """Return a context in which closing the console window acts as Ctrl-C on Windows.

    Other systems send SIGHUP, so it does nothing there.
    """
    if sys.platform == "win32":
        from decent.system.windows import before_window_closes

        return before_window_closes(interrupt_self)
    return nullcontext()


@contextmanager
def ctrl_c_waits_for_imports() -> Iterator[None]:
    """Delay Ctrl-C until the running import statement has ended. A second Ctrl-C acts at once.

    An exception that is raised inside an import often gets lost. Python discards it in importlib's
    callbacks, or turns it into a RuntimeError while it creates a class, and torch's compiled code
    aborts the process.

    Does nothing in other threads than the main one, or if the program has a handler of its own.
    """
    # A shell starts background jobs with SIGINT ignored; runs must end on it all the same.
    has_no_handler = signal.getsignal(signal.SIGINT) in (signal.default_int_handler, signal.SIG_IGN)
    if not (has_no_handler and threading.current_thread() is threading.main_thread()):
        yield
        return
    plain_import = builtins.__import__
    importing = False
    pressed = False

    def on_ctrl_c(number: int, frame: FrameType | None) -> None:
        nonlocal pressed
        if pressed or not importing:
            raise KeyboardInterrupt
        pressed = True

    def import_whole(*args: Any, **options: Any) -> ModuleType:
        nonlocal importing, pressed
        if importing or threading.current_thread() is not threading.main_thread():
            return plain_import(*args, **options)
        try:
            importing = True
            return plain_import(*args, **options)
        finally:
            importing = False
            if pressed:
                pressed = False
                raise KeyboardInterrupt

    signal.signal(signal.SIGINT, on_ctrl_c)
    builtins.__import__ = import_whole
    try:
        yield
    finally:
        builtins.__import__ = plain_import
        if signal.getsignal(signal.SIGINT) is on_ctrl_c:
            signal.signal(signal.SIGINT, signal.default_int_handler)
