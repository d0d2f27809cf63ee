"""Scratch memory on one device, and copies between that device and the host which wait for none."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import cache
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from decent.model.device_copies import HasArrived, StreamCopies
from decent.worker.slots import Array
from decent.worker.wire.messages import GROUP

HOST = torch.device("cpu")
ROW = 32 * GROUP
"""The values whose signs share one row of words (see `codes.dense`)."""
BUCKET = 20 << 20
"""The most values that a GPU handles at once. Fewer would need more launches, more would need more
scratch memory."""
TILE = 32 * ROW
"""The values that each thread of a CPU handles at once, so that they stay in its cache."""
KEPT_VIEWS = 4096
RAMP_STEP = 2.0**-30
ALIGNMENT = 16
"""Uploaded arrays begin at a multiple of so many bytes."""


class Download(NamedTuple):
    """Arrays on their way to the host. Any thread may call these, as they do not use the device."""

    has_arrived: HasArrived
    arrays: Callable[[], list[Array]]


class Tiles(NamedTuple):
    """Divides `size` values into spans of `step`, which is a number of whole rows."""

    size: int
    step: int

    @property
    def spans(self) -> list[slice]:
        starts = range(0, self.size, self.step)
        return [slice(start, min(self.size, start + self.step)) for start in starts]

    def split(self, tensor: Tensor, values: int = 1) -> Sequence[Tensor]:
        """Return each tile's part of a `tensor` that has one entry for so many `values`."""
        return [tensor] if self.size <= self.step else torch.split(tensor, self.step // values)


def padded(size: int) -> int:
    """Round a number of values up to whole rows."""
    return size + -size % ROW


class Workspace:
    """The scratch memory and the constants of one `device`. All stores of a process share it."""

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self.is_host = device == HOST
        self._copies = None if self.is_host else StreamCopies(device)
        self._scratch = [torch.empty(0, dtype=torch.uint8, device=device) for _ in range(2)]
        self._views: dict[tuple[object, ...], Tensor] = {}  # of these, as each costs a microsecond
        self._ramp = torch.empty(0, dtype=torch.float32, device=device)
        bits = torch.arange(32, dtype=torch.int32, device=device).view(32, 1)
        self.to_top_field = (30 - bits[::2]).view(16, 1, 1)
        """The shift that moves each pair of bits to the top of its word."""
        self.top_field = bits[30, 0]
        """Shifting a word right by this gives its top two bits as a signed number."""
        self.sign_bit = bits[31, 0]
        """Shifting a word right by this gives −1 for a set sign bit, and 0 otherwise."""
        self.bit_values = torch.ones_like(bits) << bits

    @property
    def bucket(self) -> int:
        """The most values of neighbouring pieces that are handled together."""
        return 0 if self.is_host else BUCKET

    def tiles(self, size: int, may_divide: bool) -> Tiles:
        is_divided = self.is_host and may_divide
        return Tiles(size, TILE * torch.get_num_threads() if is_divided else padded(size))

    def scratch(self, number: int, size: int, dtype: torch.dtype, *rows: int) -> Tensor:
        """Return the start of scratch buffer 0 or 1. Any later call may overwrite its values.

        With `rows`, the result has these as its last dimensions.
        """
        key = number, size, dtype, rows
        if key not in self._views:
            nbytes = size * dtype.itemsize
            if len(self._scratch[number]) < nbytes or len(self._views) > KEPT_VIEWS:
                self._views.clear()
            if len(self._scratch[number]) < nbytes:
                self._scratch[number] = self.empty(0, torch.uint8)  # so that both never exist
                self._scratch[number] = self.empty(nbytes + -nbytes % 8, torch.uint8)
            self._views[key] = self._scratch[number][:nbytes].view(dtype).view(-1, *rows)
        return self._views[key]

    def empty(self, shape: int | Sequence[int], dtype: torch.dtype) -> Tensor:
        return torch.empty(shape, dtype=dtype, device=self.device)

    def ramp(self, size: int) -> Tensor:
        """Return factors just below 1 that make equal values differ, in favour of the first."""
        if len(self._ramp) < size:
            self._ramp = 1 - RAMP_STEP * torch.arange(size, dtype=torch.float32, device=self.device)
        return self._ramp[:size]

    def upload(self, arrays: Sequence[Array]) -> list[Tensor]:
        """Return the `arrays` on the device, in one copy. Do not change the results."""
        if self._copies is None or not arrays:
            return [torch.from_numpy(np.require(each, None, ["C", "W"])) for each in arrays]
        sizes = [each.nbytes + -each.nbytes % ALIGNMENT for each in arrays]
        starts = np.cumsum([0, *sizes]).tolist()
        memory = self._copies.host_memory(starts[-1], torch.uint8)
        staged = memory.numpy()
        for start, each in zip(starts, arrays, strict=False):
            staged[start : start + each.nbytes].view(each.dtype)[:] = each.reshape(-1)
        uploaded = self._copies.to_device(memory)
        return [
            uploaded[start : start + each.nbytes].view(_dtype_of(each)).view(each.shape)
            for start, each in zip(starts, arrays, strict=False)
        ]

    def download(self, tensors: Sequence[Tensor]) -> Download:
        """Begin to copy the present values of `tensors`, with one copy for each of their types."""
        if self._copies is None:
            copies = [each.numpy().copy() for each in tensors]
            return Download(lambda: True, lambda: copies)
        by_type = defaultdict[torch.dtype, list[Tensor]](list)
        places = []
        ends = defaultdict[torch.dtype, int](int)
        for each in tensors:
            by_type[each.dtype].append(each.reshape(-1))
            start = ends[each.dtype]
            ends[each.dtype] += each.numel()
            places.append((each.dtype, slice(start, ends[each.dtype]), tuple(each.shape)))
        joined = [torch.cat(each) for each in by_type.values()]
        memories = [self._copies.host_memory(len(each), each.dtype) for each in joined]
        has_arrived = self._copies.to_host(joined, memories)
        staged = {each.dtype: each.numpy() for each in memories}
        return Download(
            has_arrived,
            lambda: [staged[dtype][span].reshape(shape).copy() for dtype, span, shape in places],
        )


@cache
def workspace_on(device: torch.device) -> Workspace:
    return Workspace(device)


def _dtype_of(array: Array) -> torch.dtype:
    dtype: torch.dtype = getattr(torch, array.dtype.name)
    return dtype
