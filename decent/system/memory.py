"""Memory that several processes share, and that disappears with the last of them.

On the fast path it has no name, and any process of the same user can read it. Otherwise it is a
temporary file that one other process opens. On Windows that file stays empty: it only has the
locks, and names a part of the paging file.
"""

import atexit
import ctypes
import mmap
import os
import secrets
import sys
import tempfile
from pathlib import Path

from decent.system import FAST_PATHS

FLAGS: int = os.O_RDWR | getattr(os, "O_TEMPORARY", 0)
"""with O_TEMPORARY, Windows removes a file when it is closed for the last time"""
BOOT = Path("/proc/sys/kernel/random/boot_id")
"""a random number that Linux chooses when it starts"""
CLOSE_ON_EXEC = 1
"""a flag of memfd_create"""
_files: dict[int, Path] = {}
"""the file behind each descriptor of shared memory"""


def create_shared_memory(size: int) -> int:
    """Create `size` bytes of shared memory, and return its descriptor."""
    if FAST_PATHS:
        descriptor = _create_memfd()
    else:
        file = Path(tempfile.gettempdir(), f"decent-{secrets.token_hex(16)}")
        descriptor = os.open(file, FLAGS | os.O_CREAT | os.O_EXCL, 0o600)
        _files[descriptor] = file
        if sys.platform != "win32":  # in case no other process opens it
            atexit.register(file.unlink, missing_ok=True)
    if sys.platform != "win32":
        os.ftruncate(descriptor, size)
    return descriptor


def _create_memfd() -> int:
    if hasattr(os, "memfd_create"):
        return os.memfd_create("decent")
    # The Pythons of conda and uv lack that function, although the system has it.
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(b"decent", CLOSE_ON_EXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def shared_memory_path(descriptor: int) -> str:
    """Return the path by which another process opens this shared memory. A memfd has none."""
    return str(_files[descriptor])


def open_by_name(name: str) -> int:
    """Return a descriptor of the memory that another process has created."""
    descriptor = os.open(name, FLAGS)
    _files[descriptor] = Path(name)
    if sys.platform != "win32":
        os.unlink(name)
    return descriptor


def map_descriptor(descriptor: int, size: int) -> mmap.mmap:
    """Map the memory behind a descriptor of this process, for reading and writing."""
    if sys.platform == "win32":
        return mmap.mmap(-1, size, tagname=_files[descriptor].name)
    return mmap.mmap(descriptor, size)


def machine_id() -> str:
    """Return this machine's boot id and PID namespace; empty if peers cannot map our memory."""
    if not FAST_PATHS:
        return ""
    try:
        return f"{BOOT.read_text('ascii').strip()}/{os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return ""


def map_memory(machine: str, pid: int, fd: int, length: int) -> mmap.mmap:
    """Map `length` bytes behind the descriptor `fd` of the process `pid` for reading. `machine` is
    the id of that process's machine. Raises OSError if that is not possible."""
    if machine != machine_id() or not machine:
        raise OSError(f"the memory of process {pid} is on another machine")
    with open(f"/proc/{pid}/fd/{fd}", "rb", opener=_open_nonblocking) as file:
        if os.fstat(file.fileno()).st_size < length:
            raise OSError(f"descriptor {fd} of process {pid} is not memory shared by a worker")
        return mmap.mmap(file.fileno(), length, prot=mmap.PROT_READ)


def _open_nonblocking(path: str, flags: int) -> int:
    """Open a file with O_NONBLOCK, so that the call does not hang if the file is a pipe."""
    return os.open(path, flags | os.O_NONBLOCK)
