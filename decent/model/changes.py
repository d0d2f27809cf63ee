"""Notice that a script has changed its weights, without keeping a copy of them.

torch counts the writes to a tensor, except those through `.data` or NumPy. So a `Snapshot` also
keeps a few numbers for each tensor. Taking one does not wait for a GPU, but reading a comparison of
those numbers does.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from statistics import median_low
from typing import Any
from weakref import ref

import torch
from torch import Tensor, nn

from decent.model.memory import local_shard

SAMPLED_VALUES = 64
SAMPLED_TENSORS = 8
INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
"""by their size in bytes"""


def sample(tensor: Tensor) -> Tensor:
    """Return a few values of `tensor`."""
    flat = local_shard(tensor).detach().reshape(-1)
    return flat[:: _stride(flat)]


def view_on_cpu(tensor: Tensor) -> Tensor:
    """Return a view of a few values; empty unless `tensor` is a plain parameter on the CPU."""
    if not (tensor.is_cpu and _address(tensor)):
        return torch.empty(0, device="cpu")
    stride = _stride(tensor)
    return tensor.detach().as_strided([tensor.numel() // stride], [stride])


def checksum(tensor: Tensor) -> Tensor:
    """Return the sum of the bits of all values, which also shows a change of a single one."""
    plain = local_shard(tensor).detach().as_subclass(Tensor)
    return plain.view(INTEGERS[plain.element_size()]).sum(dtype=torch.int32).reshape(1)


class Snapshot:
    """The numbers that `read` returns for each of the `tensors` now, to compare with later.

    One that `is_weak` lets the tensors be freed. After that, only `distance` may be called.
    """

    def __init__(
        self,
        tensors: Sequence[Tensor],
        read: Callable[[Tensor], Tensor] = sample,
        is_weak: bool = False,
    ) -> None:
        self._held = [ref(each) if is_weak else each for each in tensors]
        self._read = read
        self._kinds = [(each.dtype, each.device) for each in tensors]
        self._views: list[Tensor] = []
        self._addresses: list[int] = []  # of the tensors that the views show
        self.renew()

    @classmethod
    def of_few(cls, tensors: Sequence[Tensor]) -> Snapshot:
        """Return a snapshot of only some `tensors`, which is cheap enough for every step."""
        return cls(tensors[:: max(1, len(tensors) // SAMPLED_TENSORS)])

    def renew(self) -> None:
        """Compare with the present values from now on."""
        self._marks = self._read_marks()
        readings = self._read_numbers()
        self._sizes = [each.numel() for each in readings]
        self._values = _join(readings)

    def has_counted_writes(self) -> bool:
        """Return whether torch has counted a write, or a tensor has other memory."""
        return self._read_marks() != self._marks

    def differs(self) -> Tensor:
        """Return whether any number has changed, as a tensor on the device."""
        return torch.ne(_join(self._read_numbers()), self._values).any()

    def has_changed(self) -> bool:
        """Return whether any number, dtype or device has changed."""
        kinds = [(each.dtype, each.device) for each in self._tensors]
        return kinds != self._kinds or not torch.equal(_join(self._read_numbers()), self._values)

    def written(self) -> set[int]:
        """Return the positions of the tensors with a counted write, or with other numbers."""
        marks = self._read_marks()
        readings = self._read_numbers()
        if marks == self._marks and torch.equal(_join(readings), self._values):
            return set()
        return {
            number
            for number, before in enumerate(torch.split(self._values, self._sizes))
            if marks[number] != self._marks[number] or bool((readings[number] != before).any())
        }

    def has_shrunk(self) -> bool:
        """Return whether the numbers have lost more than half of their norm."""
        return bool(_join(self._read_numbers()).float().norm() < self._values.float().norm() / 2)

    def is_clamped(self) -> bool:
        """Return whether each number that has changed is 0 now, or an extreme of its tensor."""
        pairs = zip(self._tensors, torch.split(self._values, self._sizes), strict=True)
        return [(each.dtype, each.device) for each in self._tensors] == self._kinds and all(
            bool((now == 0) | (now == each.min()) | (now == each.max()))
            for each, before in pairs
            for now in torch.unique(sample(each)[sample(each) != before.to(each.device)])
        )

    def distance(self) -> float | None:
        """Estimate the change's norm, relative to that of the tensors; None if all are freed.

        A new dtype or device does not count.
        """
        squares = [*self._squared_norms()]
        return _relative(*map(sum, zip(*squares, strict=True))) if squares else None

    def median_distance(self) -> float:
        """Return the `distance` that most tensors have moved, each relative to its own norm."""
        return median_low([_relative(*each) for each in self._squared_norms()] or [0.0])

    def _squared_norms(self) -> Iterator[tuple[float, float]]:
        """Yield the squared norms of the change and of the earlier values, for each tensor."""
        earlier = torch.split(self._values.cpu(), self._sizes) if self._sizes else ()
        for tensor, before in zip(self._tensors, earlier, strict=True):
            if tensor is None or tensor.is_meta or not len(before):
                continue
            now = self._read(tensor).cpu()
            if now.shape != before.shape:  # it counts as replaced
                now = torch.zeros_like(before)
            difference = (now.double() - before.to(now.dtype).double()).nan_to_num(1.0, 1.0, 1.0)
            yield (
                tensor.numel() * difference.square().mean().item(),
                tensor.numel() * before.double().square().mean().item(),
            )

    @property
    def _tensors(self) -> list[Any]:
        return [each() if isinstance(each, ref) else each for each in self._held]

    def _read_marks(self) -> list[tuple[int, int]]:
        return [(each._version, _address(each)) for each in self._tensors]

    def _read_numbers(self) -> list[Tensor]:
        tensors = self._tensors
        if self._read is not view_on_cpu:
            return [*map(self._read, tensors)]
        addresses = [*map(_address, tensors)]
        if addresses != self._addresses:  # new views for every step would take too long
            self._addresses = addresses
            self._views = [*map(view_on_cpu, tensors)]
        return self._views


def _relative(squared_change: float, squared_norm: float) -> float:
    return math.sqrt(squared_change / (squared_norm or squared_change or 1.0))


def _join(readings: Sequence[Tensor]) -> Tensor:
    if not readings:
        return torch.empty(0, device="cpu")
    device = readings[0].device
    return torch.cat([each.to(device) for each in readings])


def _stride(tensor: Tensor) -> int:
    return tensor.numel() // SAMPLED_VALUES | 1  # odd, so that it does not stay in one column


def _address(tensor: Tensor) -> int:
    """Return where the values are in memory; 0 for a subclass of Tensor, such as a sharded one."""
    return tensor.data_ptr() if type(tensor) is nn.Parameter else 0
