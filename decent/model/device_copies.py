"""Copies between a GPU and the host, in parallel to what the GPU computes."""

from collections.abc import Callable, Sequence
from typing import Any
from weakref import finalize

import torch
from torch import Tensor

from decent.system.resources import pinned_bytes

HasArrived = Callable[[], bool]
"""returns whether a copy to the host is complete. Any thread may call it"""


def has_streams(device: torch.device) -> bool:
    """Return whether `device` is an accelerator that can copy while it computes."""
    # A class `Stream` of these two does not work like that of CUDA, which other devices follow.
    return device.type not in ("cpu", "mps") and hasattr(torch.get_device_module(device), "Stream")


class StreamCopies:
    """Asynchronous copies between the host and one GPU, through pinned memory, on side streams.

    After the values, the GPU copies a 1 to a flag in host memory. So another thread can see that
    they have arrived without a call of CUDA, which would break a graph that the script records.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._backend: Any = torch.get_device_module(device)
        self._may_pin = pinned_bytes()
        self._pinned: list[int] = []  # the bytes of each buffer that is in use
        self._up = self._backend.Stream(device)
        self._down = self._backend.Stream(device)
        self._one = torch.ones(1, dtype=torch.int32, device=device)

    def host_memory(self, size: int, dtype: torch.dtype) -> Tensor:
        """Allocate a buffer for copies. If it cannot be pinned, training waits for them."""
        nbytes = 1 << (size * dtype.itemsize - 1).bit_length()  # as torch rounds it up
        if sum(self._pinned) + nbytes <= self._may_pin:
            try:
                memory = torch.empty(size, dtype=dtype, device="cpu", pin_memory=True)
            except RuntimeError:  # the system allows less
                self._may_pin = 0
            else:
                self._pinned.append(nbytes)
                finalize(memory.untyped_storage(), self._pinned.remove, nbytes)
                return memory
        return torch.empty(size, dtype=dtype, device="cpu")

    def to_device(self, memory: Tensor) -> Tensor:
        """Copy a buffer that does not change any more. Later operations can use the result."""
        computing = self._backend.current_stream(self._device)
        with self._backend.stream(self._up):
            values = memory.to(self._device, non_blocking=True)
        values.record_stream(computing)  # so that their memory is not used again too early
        computing.wait_stream(self._up)
        return values

    def to_host(self, tensors: Sequence[Tensor], memories: Sequence[Tensor]) -> HasArrived:
        """Begin to copy `tensors` that do not change any more into their buffers."""
        flag = self.host_memory(1, self._one.dtype).zero_()
        self._down.wait_stream(self._backend.current_stream(self._device))
        with self._backend.stream(self._down):
            for values, memory in zip(tensors, memories, strict=True):
                memory.copy_(values, non_blocking=True)
                values.record_stream(self._down)
            flag.copy_(self._one, non_blocking=True)
            self._down.query()  # Windows holds work back until somebody asks for it
        seen = flag.numpy()
        return lambda: bool(seen[0])

    def wait(self) -> None:
        """Wait until all copies to the host are complete."""
        with self._backend.stream(self._down):  # otherwise another GPU might get a context
            self._down.synchronize()


class LateReader:
    """Reads a small tensor in each step, without waiting for the work that a GPU has queued."""

    def __init__(self) -> None:
        self._copies: StreamCopies | None = None
        self._memory = torch.empty(0, device="cpu")

    def read(self, values: Tensor) -> Tensor:
        """Return `values` on the CPU. For a device with streams, return those of the call before.

        Only the first call waits for its own values. All calls must have the same shape.
        """
        values = values.detach()
        if not has_streams(values.device):
            return values.cpu()
        values = values.to(torch.float32, copy=True)
        if self._copies is None:
            self._copies = StreamCopies(values.device)
            with torch.inference_mode(False):  # otherwise it could never be changed
                self._memory = self._copies.host_memory(values.numel(), values.dtype)
            self._memory.copy_(values.reshape(-1))
        self._copies.wait()
        earlier = self._memory.clone().view(values.shape)
        self._copies.to_host([values.reshape(-1)], [self._memory])
        return earlier
