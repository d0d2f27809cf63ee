"""The processor, the memory and the open files of this machine and its processes."""

import hashlib
import mmap
import os
import platform
import sys
import uuid
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from decent.errors import ConfigError
from decent.system import LINUX
from decent.system.memory import BOOT

if sys.platform != "win32":
    import resource

CGROUP = Path("/sys/fs/cgroup")
"""where a container finds its limits"""
CPUS = Path("/sys/devices/system/cpu")
MB = 2**20
PINNED = "DECENT_PINNED_MB"
WSL_PINNED_MB = 512


def time_without_core_s() -> float:
    """Return for how long this thread has waited for a core; 0 if the system does not say."""
    try:
        return int(Path("/proc/thread-self/schedstat").read_text("ascii").split()[1]) / 1e9
    except OSError, ValueError, IndexError:
        return 0.0


class PageFaults(NamedTuple):
    """This thread's page faults and time in the kernel, and the most pages of its process."""

    faults: int = 0
    kernel_s: float = 0.0
    peak_pages: int = 0

    @classmethod
    def so_far(cls) -> PageFaults:
        """Return the present counts, which are 0 except on Linux."""
        if sys.platform != "linux":
            return cls()
        usage = resource.getrusage(resource.RUSAGE_THREAD)
        return cls(usage.ru_minflt, usage.ru_stime, 1024 * usage.ru_maxrss // mmap.PAGESIZE)

    def growing_s(self, earlier: PageFaults) -> float:
        """Estimate the time since `earlier` that went into getting more memory than ever before."""
        share = (self.peak_pages - earlier.peak_pages) / max(1, self.faults - earlier.faults)
        return min(1.0, share) * max(0.0, self.kernel_s - earlier.kernel_s)


def cores() -> int:
    """Return how many processor cores this process may use."""
    return len(os.sched_getaffinity(0)) if LINUX else os.cpu_count() or 1


def physical_cores() -> int:
    """Return `cores` without hyper-threads, which is the number of threads that torch chooses."""
    if LINUX:
        with suppress(OSError):
            files = (
                CPUS / f"cpu{k}/topology/thread_siblings_list" for k in os.sched_getaffinity(0)
            )
            return len({file.read_bytes() for file in files})
    return min(cores(), psutil.cpu_count(logical=False) or cores())


def identity_of_cores() -> str:
    """Return a digest that is equal for processes which may use the same cores of one computer."""
    allowed = sorted(os.sched_getaffinity(0)) if LINUX else []
    return hashlib.sha256(f"{machine_tag()} {allowed}".encode()).hexdigest()[:16]


def processor_model() -> str:
    """Return the model of the processor."""
    return (
        _read_proc_field("/proc/cpuinfo", "model name")
        or platform.processor()
        or platform.machine()
    )


def has_nvidia_device() -> bool:
    """Return whether Linux shows a GPU of NVIDIA, even if torch cannot use it."""
    return Path("/dev/nvidia0").exists()


def is_wsl() -> bool:
    """Return whether this Linux runs inside Windows."""
    return LINUX and "microsoft" in platform.release().lower()


def machine_tag() -> str:
    """Return eight characters that tell this machine from others with the same host name."""
    if LINUX:
        return BOOT.read_text("ascii")[:8]
    return hashlib.sha256(uuid.getnode().to_bytes(6)).hexdigest()[:8]


def peak_mb() -> float:
    """Return the peak resident memory (RSS) of this process, in MB."""
    if sys.platform == "win32":
        return psutil.Process().memory_info().peak_wset / MB
    # On Linux, getrusage would also count the memory of the parent at the time of the fork.
    if found := _read_proc_field("/proc/self/status", "VmHWM"):
        return int(found.split()[0]) / 1024
    unit = 1024 if LINUX else 1
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit / MB


def free_mb() -> float:
    """Return the memory that is still free; in a container, within its limit."""
    free: float = psutil.virtual_memory().available / MB
    with suppress(OSError, ValueError):  # there is no limit, or "max"
        limit, used = (
            int((CGROUP / name).read_text("ascii")) for name in ("memory.max", "memory.current")
        )
        cache = (CGROUP / "memory.stat").read_text("ascii").split("inactive_file ")[1].split()[0]
        free = min(free, (limit - used + int(cache)) / MB)
    return free


def pinned_bytes() -> int:
    """Return how many bytes of pinned memory a worker may use for copies to a GPU.

    WSL allows about 1 GB in total.
    """
    given = os.environ.get(PINNED)
    if given is None:
        return int(MB * (WSL_PINNED_MB if is_wsl() else free_mb() / 4))
    if not given.isdecimal():
        raise ConfigError(
            f"{PINNED} is {given!r}, which is not a whole number",
            remedy="give a number of megabytes, or 0",
        )
    return int(given) * MB


def open_file_limits() -> tuple[int, int]:
    """Return how many files a process may open, and how far a user can raise that; -1: no limit."""
    if sys.platform == "win32":
        return -1, -1
    return resource.getrlimit(resource.RLIMIT_NOFILE)


def allow_many_open_files() -> None:
    """Raise the limit on open files as far as the system lets this process."""
    if sys.platform != "win32":
        _, most = open_file_limits()
        for wanted in (most, 10_240):  # macOS refuses more, although it reports no limit
            with suppress(ValueError, OSError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, most))
                return


def is_running(pid: int) -> bool:
    """Return whether a process exists and is not suspended. It may be waiting for something."""
    not_running = psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP, psutil.STATUS_ZOMBIE
    with suppress(psutil.Error):
        return pid > 0 and psutil.Process(pid).status() not in not_running
    return False


def _read_proc_field(file: str, key: str) -> str:
    """Return the value in the line "key: value" of a file; empty if there is none."""
    with suppress(OSError):
        for line in Path(file).read_text("utf-8", "replace").splitlines():
            name, _, value = line.partition(":")
            if name.strip() == key:
                return value.strip()
    return ""
