"""Gives torch the accelerator "strict" in every process that has this folder in PYTHONPATH.

`device.cpp` has to be compiled to `device.so` beside this file; see `../conftest.py`.

The device computes at once, in the calling thread. Copies on other streams run in threads of their
own, over a bus of STRICT_BYTES_PER_S. Until one is complete, its target has NaN.
"""

import os
import threading
import time
from pathlib import Path
from queue import Queue
from types import ModuleType
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

BYTES_PER_S = float(os.environ.get("STRICT_BYTES_PER_S", 12e9))
"""by default that of PCIe 3.0 with 16 lanes"""


class Stream:
    """A queue of copies, or without a `device` the stream that computes. `waited_s` is the time
    that it has waited for other streams."""

    def __init__(self, device: object = None) -> None:
        self.waited_s = 0.0
        self._copies: Queue[tuple[torch.Tensor, torch.Tensor]] = Queue()
        if device is not None:
            threading.Thread(target=self._copy_for_ever, daemon=True).start()

    def queue_copy(self, target: torch.Tensor, source: torch.Tensor) -> None:
        if target.is_floating_point():
            target.view(-1)[:1].copy_(torch.tensor(torch.nan))
        self._copies.put((target, source))

    @torch.inference_mode()
    def _copy_for_ever(self) -> None:
        while True:
            target, source = self._copies.get()
            time.sleep(source.nbytes / BYTES_PER_S)
            target.copy_(source)
            del target, source
            self._copies.task_done()

    def query(self) -> bool:
        return not self._copies.unfinished_tasks

    def synchronize(self) -> None:
        self._copies.join()

    def wait_stream(self, other: Stream) -> None:
        start_s = time.perf_counter()
        other.synchronize()
        self.waited_s += time.perf_counter() - start_s


class OnStream(TorchFunctionMode):
    """A context in which copies that do not block are queued on `stream`."""

    def __init__(self, stream: Stream) -> None:
        super().__init__()
        self._stream = stream

    def __torch_function__(
        self, function: Any, types: Any, arguments: Any = (), options: Any = None
    ) -> Any:
        if not (options or {}).get("non_blocking"):
            return function(*arguments, **(options or {}))
        if function.__name__ == "to":
            source, device = arguments
            target = torch.empty_like(source, device=device)
        else:
            target, source = arguments
        self._stream.queue_copy(target, source)
        return target


class Backend(ModuleType):
    """`torch.strict`, which corresponds to `torch.cuda`. Random numbers come from the CPU, so the
    state of its generator is only stored."""

    state = torch.zeros(8, dtype=torch.uint8)

    Stream = Stream
    stream = OnStream
    _computing = Stream()

    def current_stream(self, device: object = None) -> Any:
        return self._computing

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
    torch.ops.load_library(Path(__file__).with_name("device.so"))
    torch.utils.rename_privateuse1_backend("strict")
    torch._register_device_module("strict", Backend("torch.strict"))
    torch.Tensor.record_stream = lambda tensor, stream: None  # a queued copy keeps its tensors
    torch.utils.generate_methods_for_privateuse1_backend()
