"""The signals that ask a process to stop, and what takes their place on Windows."""

import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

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


def restore_ctrl_c() -> None:
    """Let SIGINT interrupt this program, even if a shell has started it with that ignored."""
    if _in_main_thread() and signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


@contextmanager
def ctrl_c_deferred() -> Iterator[None]:
    """Delay Ctrl-C until the end of the block. A second Ctrl-C acts at once."""
    if not _in_main_thread():
        yield
        return
    handler = signal.getsignal(signal.SIGINT)
    pressed = False

    def remember(*_: object) -> None:
        nonlocal pressed
        pressed = True
        signal.signal(signal.SIGINT, handler)

    signal.signal(signal.SIGINT, remember)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, handler)
        if pressed:
            signal.raise_signal(signal.SIGINT)


def _in_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
