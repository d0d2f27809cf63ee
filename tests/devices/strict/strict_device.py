"""Gives torch the accelerator "strict" in every process that has this folder in PYTHONPATH.

`device.cpp` has to be compiled to `device.so` beside this file; see `../conftest.py`.

A missing wait between streams raises a RuntimeError that begins with "missing wait". So does a
change of pinned memory before the host has waited for its upload, but only in a later call. Until
a download has arrived, its target holds NaN or -1. `streams.h` has the exact rules.

These environment variables change the device:

    STRICT_BYTES_PER_S      the speed of copies; by default 12e9, as of PCIe 3.0 with 16 lanes
    STRICT_MEMORY_BYTES     its memory; by default 16 GiB. With 0 it is unlimited and reported as 0
    STRICT_WITHOUT_FLOAT64  makes it refuse that type, as mps does
"""

import ctypes
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

import torch

library = ctypes.CDLL(Path(__file__).with_name("device.so"))
library.strict_total_bytes.restype = ctypes.c_int64
library.strict_waited_s.restype = ctypes.c_double


class Counts(NamedTuple):
    """What the device has done since `reset_counts`."""

    bytes_to_device: int
    bytes_to_host: int
    drains: int
    """calls that blocked the host until all work of the compute stream was complete"""
    side_waits: int
    """all other calls that blocked it: those for a side stream, or for an earlier event"""
    operations: int
    """kernels and copies, but neither views nor allocations. A `_foreach_` call is one"""
    allocated: int
    """the bytes that are allocated now, which a reset does not change"""
    peak: int
    """the most bytes that were allocated at once"""


class Stream(torch.Stream):
    """A queue of work on the device."""

    @property
    def waited_s(self) -> float:
        """The time that this stream has waited for other streams."""
        return float(library.strict_waited_s(self.stream_id))


class Backend(ModuleType):
    """`torch.strict`, which corresponds to `torch.cuda`. Random numbers come from the CPU, so the
    state of its generator is only stored."""

    state = torch.zeros(8, dtype=torch.uint8)
    _fraction = 1.0

    Stream = Stream
    Event = torch.Event

    # for tests

    def counts(self) -> Counts:
        values = (ctypes.c_int64 * len(Counts._fields))()
        library.strict_counts(values)
        return Counts(*values)

    def reset_counts(self) -> None:
        library.strict_reset_counts(False)

    def sleep(self, seconds: float) -> None:
        """Keep the current stream busy for `seconds`, and return at once."""
        library.strict_sleep(ctypes.c_double(seconds))

    # streams

    def current_stream(self, device: object = None) -> Stream:
        current = torch.accelerator.current_stream()
        return Stream(stream_id=current.stream_id, device_index=0, device_type=current.device_type)

    @contextmanager
    def stream(self, stream: torch.Stream) -> Iterator[None]:
        earlier = torch.accelerator.current_stream()
        torch.accelerator.set_stream(stream)
        try:
            yield
        finally:
            torch.accelerator.set_stream(earlier)

    def synchronize(self, device: object = None) -> None:
        torch.accelerator.synchronize()

    # Memory. The device has no cache, so it reserves exactly what is allocated.

    def mem_get_info(self, device: object = None) -> tuple[int, int]:
        total = library.strict_total_bytes()
        return max(0, total - self.memory_allocated()), total

    def memory_allocated(self, device: object = None) -> int:
        return self.counts().allocated

    def max_memory_allocated(self, device: object = None) -> int:
        return self.counts().peak

    memory_reserved = memory_allocated
    max_memory_reserved = max_memory_allocated

    def reset_peak_memory_stats(self, device: object = None) -> None:
        library.strict_reset_counts(True)

    def empty_cache(self) -> None: ...

    def get_per_process_memory_fraction(self, device: object = None) -> float:
        return self._fraction

    def set_per_process_memory_fraction(self, fraction: float, device: object = None) -> None:
        self._fraction = fraction
        library.strict_set_fraction(ctypes.c_double(fraction))

    # what torch requires of every accelerator

    def is_available(self) -> bool:
        return True

    def device_count(self) -> int:
        return 1

    def current_device(self) -> int:
        return 0

    def _is_in_bad_fork(self) -> bool:
        return False

    def manual_seed_all(self, seed: int) -> None:
        self.state = torch.tensor([*seed.to_bytes(8)], dtype=torch.uint8)

    def get_rng_state(self, device: object = None) -> torch.Tensor:
        return self.state.clone()

    def set_rng_state(self, state: torch.Tensor, device: object = None) -> None:
        self.state = state.clone()

    def get_amp_supported_dtype(self) -> list[torch.dtype]:
        return [torch.float16, torch.bfloat16]


def register() -> None:
    """torch calls this when it is imported."""
    torch.utils.rename_privateuse1_backend("strict")
    torch._register_device_module("strict", Backend("torch.strict"))
    torch.utils.generate_methods_for_privateuse1_backend()
