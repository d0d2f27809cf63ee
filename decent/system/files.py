"""Open, replace and flush files in the same way on every system."""

import errno
import os
import shutil
import sys
import time
from pathlib import Path

from decent.system import WINDOWS

NO_LINKS: int = getattr(os, "O_NOFOLLOW", 0)
"""a flag of `os.open`: refuse a symbolic link. On Windows only privileged users can create one"""
BINARY: int = getattr(os, "O_BINARY", 0)
"""a flag of `os.open`: without it, Windows changes line endings"""
REPLACE_S = 5.0
"""how long a reader may keep a file from being replaced"""
UNSUPPORTED = errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.EXDEV
"""how a file system, such as a mounted bucket, says that it lacks an operation"""


def replace(source: Path, target: Path) -> None:
    """Rename `source` to `target`, which may exist. Windows refuses that while either is open, also
    in a virus scanner, so it is tried again for a while. Where nothing can be renamed, copy it."""
    end_s = time.perf_counter() + REPLACE_S
    while True:
        try:
            os.replace(source, target)
            return
        except PermissionError:
            if not WINDOWS or target.is_dir() or time.perf_counter() > end_s:
                raise
        except OSError as error:
            if error.errno not in UNSUPPORTED or target.is_symlink():
                raise
            _copy_and_delete(source, target)
            return
        time.sleep(0.01)


def _copy_and_delete(source: Path, target: Path) -> None:
    if source.is_dir() and not source.is_symlink():
        target.mkdir()
        for each in [*source.iterdir()]:
            _copy_and_delete(each, target / each.name)
        source.rmdir()
    else:
        shutil.copyfile(source, target, follow_symlinks=False)
        source.unlink()


def flush_to_disk(path: Path) -> None:
    """Call fsync on a file or folder, so that it survives a power loss."""
    if WINDOWS and path.is_dir():  # it cannot be opened, and NTFS journals the names
        return
    descriptor = os.open(path, os.O_RDWR if WINDOWS else os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in UNSUPPORTED:
            raise
    finally:
        os.close(descriptor)


def folder_in_memory() -> str | None:
    """Return the system's folder for files in memory, if it has one with some room."""
    is_there = os.access("/dev/shm", os.W_OK)
    return "/dev/shm" if is_there and shutil.disk_usage("/dev/shm").free > 1 << 24 else None


def others_can_read(mode: int) -> bool:
    """Return whether a file with this mode is open to other users. Windows has no such modes: a
    file is as private as its folder."""
    return not WINDOWS and bool(mode & 0o077)


def belongs_to_user(path: Path) -> bool:
    """Return whether this user owns `path`. On Windows: whether it is in the user's home or in the
    current folder."""
    if sys.platform == "win32":
        return any(path.resolve().is_relative_to(each) for each in (Path.home(), Path.cwd()))
    return path.stat().st_uid == os.geteuid()
