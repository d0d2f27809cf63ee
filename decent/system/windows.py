"""Calls of Windows for which Python has no function. Only Windows imports this module."""

import ctypes
import hashlib
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from ctypes import wintypes
from pathlib import Path

assert sys.platform == "win32"

import msvcrt  # noqa: E402

AT_ONCE, EXCLUSIVE = 1, 2
"""flags of LockFileEx"""
WINDOW_CLOSED = 2
"""the first of the console's events after which Windows ends the process; a logoff is another"""
CLOSING_S = 4.5
"""the time to clean up after the console is closed; Windows allows five seconds"""

_kernel = ctypes.WinDLL("kernel32", use_last_error=True)
_locked: set[tuple[int, int]] = set()
"""descriptor and byte of the locks that this process has: it would wait for itself"""


class _Overlapped(ctypes.Structure):
    """The structure OVERLAPPED, of which a lock needs only the offset."""

    _fields_ = (
        ("internal", ctypes.c_void_p * 2),
        ("offset", wintypes.DWORD),
        ("offset_high", wintypes.DWORD),
        ("event", wintypes.HANDLE),
    )


def lock_byte(descriptor: int, byte: int) -> None:
    """Lock one byte of a file, blocking while another process holds that lock.

    A process may lock the same byte again.
    """
    if not _lock(descriptor, byte, EXCLUSIVE):
        raise ctypes.WinError(ctypes.get_last_error())


def try_lock_byte(descriptor: int, byte: int) -> bool:
    """Try to lock one byte of a file without blocking; return whether it succeeded."""
    return _lock(descriptor, byte, EXCLUSIVE | AT_ONCE)


def unlock_bytes(descriptor: int, first: int, count: int = 1) -> None:
    """Unlock `count` bytes of a file, starting at the offset `first`."""
    for byte in reversed(range(first, first + count)):
        _locked.discard((descriptor, byte))
        _kernel.UnlockFileEx(
            _file_handle(descriptor), 0, 1, 0, ctypes.byref(_Overlapped(offset=byte))
        )


def _lock(descriptor: int, byte: int, flags: int) -> bool:
    if (descriptor, byte) in _locked:
        return True
    position = _Overlapped(offset=byte)
    if not _kernel.LockFileEx(_file_handle(descriptor), flags, 0, 1, 0, ctypes.byref(position)):
        return False
    _locked.add((descriptor, byte))
    return True


def _file_handle(descriptor: int) -> wintypes.HANDLE:
    return wintypes.HANDLE(msvcrt.get_osfhandle(descriptor))


class PathLock:
    """A lock on a file or folder that exists.

    Windows cannot lock a folder, and a locked file cannot be read. So this locks a temporary file
    whose name follows from the path.
    """

    def __init__(self, path: Path) -> None:
        from filelock import FileLock  # late, because `--help` does not need it

        name = os.fsencode(os.path.normcase(path.resolve(strict=True)))
        file = Path(tempfile.gettempdir(), f"decent-{hashlib.sha256(name).hexdigest()[:32]}.lock")
        self._lock = FileLock(file, thread_local=False)

    def acquire(self, wait: bool) -> bool:
        """Acquire the lock, blocking only if `wait` is true; return whether it succeeded."""
        try:
            self._lock.acquire(timeout=-1 if wait else 0)
        except TimeoutError:
            return False
        return True

    def close(self) -> None:
        """Release the lock."""
        self._lock.release(force=True)


@contextmanager
def before_window_closes(stop: Callable[[], None]) -> Iterator[None]:
    """Call `stop` in another thread if the console is closed during the block, and let this process
    live as long as Windows allows."""

    @ctypes.WINFUNCTYPE(wintypes.BOOL, wintypes.DWORD)
    def on_event(event: int) -> bool:
        if event < WINDOW_CLOSED:  # Ctrl-C or Ctrl-Break, which Python handles
            return False
        stop()
        time.sleep(CLOSING_S)
        return True

    _kernel.SetConsoleCtrlHandler(on_event, True)
    try:
        yield
    finally:
        _kernel.SetConsoleCtrlHandler(on_event, False)
