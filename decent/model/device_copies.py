"""Copies between a GPU and the host, in parallel to what the GPU computes."""

from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor

from decent.system.resources import pinned_bytes

HasArrived = Callable[[], bool]
"""returns whether a copy to the host is complete. Any thread may call it"""


class DeviceCopies(Protocol):
    """An interface for copying tensors between GPU and host, used only by the training thread."""

    def host_memory(self, size: int, dtype: torch.dtype) -> Tensor:
        """Allocate a host buffer for copies to and from the device."""

    def to_device(self, memory: Tensor, device: torch.device) -> Tensor:
        """Copy a host buffer to `device`; kernels that are queued afterwards can use the result.

        The memory must not change until a later `to_host` has arrived, or until `wait` returns.
        """

    def to_host(self, values: Tensor, memory: Tensor) -> HasArrived:
        """Start copying `values` to the host buffer `memory`. Do not modify `values` afterwards."""

    def wait(self) -> None:
        """Wait until all copies are complete."""


class NoCopies:
    """The `DeviceCopies` interface for parameters on the CPU: plain synchronous copies."""

    def host_memory(self, size: int, dtype: torch.dtype) -> Tensor:
        return torch.empty(size, dtype=dtype, device="cpu")

    def to_device(self, memory: Tensor, device: torch.device) -> Tensor:
        return memory.to(device)

    def to_host(self, values: Tensor, memory: Tensor) -> HasArrived:
        memory.copy_(values)
        return lambda: True

    def wait(self) -> None: ...


def has_streams(device: torch.device) -> bool:
    """Return whether `device` is an accelerator that can copy while it computes."""
    # A class `Stream` of these two does not work like that of CUDA, which other devices follow.
    return device.type not in ("cpu", "mps") and hasattr(torch.get_device_module(device), "Stream")


def free_bytes(device: torch.device) -> int:
    """Return the memory of an accelerator that no process has reserved; 0 if that is unknown."""
    try:
        return int(torch.get_device_module(device).mem_get_info(device)[0])
    except AttributeError, RuntimeError:
        return 0


class CopyStreams(NamedTuple):
    """A GPU's upload and download streams, and a constant 1 that sets completion flags."""

    to_device: Any
    to_host: Any
    one: Tensor


class StreamCopies:
    """Asynchronous copies between host and GPU, through pinned memory and on separate streams.

    After the values, the GPU copies a 1 to a flag in host memory. So another thread can see that
    they have arrived without a call of CUDA, which would break a graph that the script records.

    Beyond the limit on pinned memory, ordinary memory is used, and training waits for those copies.
    """

    def __init__(self, device: torch.device) -> None:
        self._backend = torch.get_device_module(device)
        self._may_pin = pinned_bytes()
        self._lanes: dict[torch.device, CopyStreams] = {}
        self._flags: dict[int, Tensor] = {}  # by the address of the memory

    def host_memory(self, size: int, dtype: torch.dtype) -> Tensor:
        needed = 1 << (size * dtype.itemsize - 1).bit_length()  # torch rounds it up
        if needed <= self._may_pin:
            self._may_pin -= needed
            try:
                return torch.empty(size, dtype=dtype, device="cpu", pin_memory=True)
            except RuntimeError:  # the system allows less
                self._may_pin = 0
        return torch.empty(size, dtype=dtype, device="cpu")

    def to_device(self, memory: Tensor, device: torch.device) -> Tensor:
        if device.type == "cpu":
            return memory
        stream = self._streams_of(device).to_device
        computing = self._backend.current_stream(device)
        with self._backend.stream(stream):
            values = memory.to(device, non_blocking=True)
        values.record_stream(computing)  # so that their memory is not used again too early
        computing.wait_stream(stream)
        return values

    def to_host(self, values: Tensor, memory: Tensor) -> HasArrived:
        if values.is_cpu:
            return NoCopies().to_host(values, memory)
        _, stream, one = self._streams_of(values.device)
        if memory.data_ptr() not in self._flags:
            with torch.inference_mode(False):  # otherwise it could never be changed
                self._flags[memory.data_ptr()] = self.host_memory(1, one.dtype)
        flag = self._flags[memory.data_ptr()].zero_()
        stream.wait_stream(self._backend.current_stream(values.device))
        with self._backend.stream(stream):
            memory.copy_(values, non_blocking=True)
            flag.copy_(one, non_blocking=True)
            stream.query()  # Windows holds work back until somebody asks for it
        values.record_stream(stream)
        seen = flag.numpy()
        return lambda: bool(seen[0])

    def wait(self) -> None:
        for lanes in self._lanes.values():
            for stream in (lanes.to_device, lanes.to_host):
                with self._backend.stream(stream):  # otherwise another GPU might get a context
                    stream.synchronize()

    def _streams_of(self, device: torch.device) -> CopyStreams:
        if device not in self._lanes:
            one = torch.ones(1, dtype=torch.int32, device=device)
            new_stream = self._backend.Stream
            self._lanes[device] = CopyStreams(new_stream(device), new_stream(device), one)
        return self._lanes[device]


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
        self._copies.to_host(values.reshape(-1), self._memory)
        return earlier
