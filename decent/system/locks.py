"""Locks between processes. The kernel releases them when their process ends, however it ends."""

import hashlib
import os
import sys
import tempfile
import time
from contextlib import closing, suppress
from pathlib import Path

from decent.system import FAST_PATHS

if sys.platform == "win32":
    from decent.system.windows import PathLock as PathLock
    from decent.system.windows import lock_byte as lock_byte
    from decent.system.windows import try_lock_byte as try_lock_byte
    from decent.system.windows import unlock_bytes as unlock_bytes
else:
    import fcntl

    class PathLock:
        """An exclusive lock on an existing file or folder. It also works within one process.

        If its file system has no locks, as a mounted bucket, a temporary file is locked in its
        place. That only keeps out processes of this machine and user.
        """

        def __init__(self, path: Path) -> None:
            self.descriptor = os.open(path, os.O_RDONLY)
            self._path: Path | None = path.resolve()  # None once the temporary file is used

        def acquire(self, wait: bool) -> bool:
            """Acquire the lock, blocking only if `wait` is true; return whether it succeeded."""
            try:
                fcntl.flock(self.descriptor, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
            except BlockingIOError:
                return False
            except OSError:
                if self._path is None:
                    raise
                self._use_temporary_file(self._path)
                return self.acquire(wait)
            return True

        def _use_temporary_file(self, path: Path) -> None:
            name = f"decent-{os.geteuid()}-{hashlib.sha256(bytes(path)).hexdigest()[:32]}.lock"
            flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW
            descriptor = os.open(Path(tempfile.gettempdir(), name), flags, 0o600)
            os.close(self.descriptor)
            self.descriptor = descriptor
            self._path = None

        def close(self) -> None:
            """Release the lock, also if this process has forked since it took it."""
            with suppress(OSError):  # then it was never locked
                fcntl.flock(self.descriptor, fcntl.LOCK_UN)
            os.close(self.descriptor)

    def lock_byte(descriptor: int, byte: int) -> None:
        """Lock one byte of a file, blocking while another process holds that lock.

        A process may lock the same byte again.
        """
        fcntl.lockf(descriptor, fcntl.LOCK_EX, 1, byte)

    def try_lock_byte(descriptor: int, byte: int) -> bool:
        """Try to lock one byte of a file without blocking; return whether it succeeded."""
        try:
            fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, byte)
        except BlockingIOError, PermissionError:
            return False
        return True

    def unlock_bytes(descriptor: int, first: int, count: int = 1) -> None:
        """Unlock `count` bytes of a file, starting at the offset `first`."""
        fcntl.lockf(descriptor, fcntl.LOCK_UN, count, first)


class FamilyLock:
    """A lock on `file` that is held until both this process and its helper process have exited.

    On the fast path the helper gets the same descriptor. Otherwise it locks the file's folder.
    """

    def __init__(self, file: Path) -> None:
        self.helper_path = file.parent
        self.own = PathLock(file)

    def acquire(self, within_s: float) -> bool:
        """Take the lock, and return whether that was possible in this time."""
        end_s = time.perf_counter() + within_s
        while not (self.own.acquire(wait=False) and self._has_helper_ended()):
            if time.perf_counter() > end_s:
                return False
            time.sleep(0.1)
        if sys.platform != "win32":
            _close_in_forks(self.own.descriptor)
        return True

    def _has_helper_ended(self) -> bool:
        if FAST_PATHS:
            return True
        with closing(PathLock(self.helper_path)) as lock:
            return lock.acquire(wait=False)


def _close_in_forks(descriptor: int) -> None:
    """Close a descriptor in all processes that this one forks. Other programs do not inherit it."""
    inherited = [descriptor]

    def close() -> None:
        while inherited:  # empty in forks of forks, where another file may have this number
            os.close(inherited.pop())

    os.register_at_fork(after_in_child=close)
