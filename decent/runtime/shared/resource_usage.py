"""Read the memory, open files and CPU time of processes from Linux."""

from __future__ import annotations

import os
import resource
import time
from contextlib import suppress
from pathlib import Path

CGROUP = Path("/sys/fs/cgroup")
"""where a container finds its limits"""


def peak_mb() -> float:
    """Return the most memory that this process has had since it began to run its program.

    On Linux, getrusage would also count the memory of its parent at the time of the fork.
    """
    return _mb("self", "status", "VmHWM:") or resource.getrusage(0).ru_maxrss / 1024


def resident_mb(pid: int) -> float:
    """Return the memory of a process, with all that it shares."""
    return _mb(pid, "status", "VmRSS:")


def proportional_mb(pid: int) -> float:
    """Return the memory of a process, with its part of what it shares."""
    return _mb(pid, "smaps_rollup", "Pss:")


def free_mb() -> float:
    """Return the memory that is still free; in a container, within its limit."""
    free = _mb(".", "meminfo", "MemAvailable:")
    with suppress(OSError, ValueError):  # there is no limit, or "max"
        limit, used = (
            int((CGROUP / name).read_text()) for name in ("memory.max", "memory.current")
        )
        cache = (CGROUP / "memory.stat").read_text().split("inactive_file ")[1].split()[0]
        free = min(free, (limit - used + int(cache)) / 2**20)
    return free


def open_files(pid: int) -> int:
    """Return the number of open files of a process; 0 if it has ended."""
    try:
        return len(os.listdir(f"/proc/{pid}/fd"))
    except OSError:
        return 0


def children(pid: int) -> list[int]:
    """Return the processes that a process has started and that have not ended."""
    return [int(each) for each in _text(pid, f"task/{pid}/children").split()]


def cpu_s() -> float:
    """Return the CPU time of this process and its living descendants, in seconds."""
    ticks = sum(map(_ticks, children(os.getpid())))
    return time.process_time() + ticks / os.sysconf("SC_CLK_TCK")


def _ticks(pid: int) -> int:
    """Return the CPU time of a process and its descendants, in clock ticks."""
    own = map(int, _text(pid, "stat").rpartition(")")[2].split()[11:13])
    return sum(own) + sum(map(_ticks, children(pid)))


def _mb(pid: int | str, file: str, key: str) -> float:
    """Return the value after `key` in a file of /proc, which has it in KiB; 0 if it is missing."""
    words = _text(pid, file).split()
    if key not in words:  # a process that has just ended
        return 0.0
    return int(words[words.index(key) + 1]) / 1024


def _text(pid: int | str, file: str) -> str:
    """Return a file of /proc; an empty text if the process has ended or the file is missing."""
    try:
        return Path(f"/proc/{pid}/{file}").read_text()
    except OSError:
        return ""
