"""Inspect the memory of tensors: whether it is shared, held by this process, or has changed."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from types import SimpleNamespace
from typing import Any
from weakref import ref

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from decent.files import digests

INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
"""by their size in bytes"""


def local_shard(tensor: Tensor) -> Tensor:
    """Return the shard that this process holds of a DTensor (as torch's `fully_shard` makes them),
    in the same memory; return any other tensor unchanged."""
    distributed: Any = tensor.detach() if hasattr(tensor, "to_local") else None
    part: Tensor = tensor if distributed is None else distributed.to_local()
    return part


def is_sharded(tensor: Tensor) -> bool:
    """Return whether this process holds only a part of `tensor`."""
    return local_shard(tensor) is not tensor


def has_storage(tensor: Tensor) -> bool:
    """Return whether `tensor` has storage. Offloaded and some quantised weights have none."""
    try:
        return not tensor.is_meta and (tensor.numel() == 0 or tensor.data_ptr() != 0)
    except RuntimeError:
        return False


def digest_tensors(*tensors: Tensor) -> bytes:
    """Return a digest of the bits of these tensors, 16 bytes."""
    flat = (tensor.detach().cpu().contiguous().reshape(-1) for tensor in tensors)
    return digests.digest_of(each.view(torch.uint8).numpy().data for each in flat)


class SampledValues:
    """Keeps a few values of each tensor, and does not keep the tensors from being freed."""

    COUNT = 64

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._samples = [(ref(each), self._sample(each)) for each in tensors]

    def _sample(self, tensor: Tensor) -> Tensor:
        flat = local_shard(tensor).detach().reshape(-1)
        return flat[:: len(flat) // self.COUNT | 1].to("cpu", copy=True)

    def have_changed(self) -> bool:
        """Return whether a sampled value has changed. A new dtype or device does not count."""
        return bool(self.distance())

    def distance(self) -> float | None:
        """Estimate the change's norm, relative to that of the tensors; None if all are freed."""
        change = 0.0
        norm = 0.0
        is_known = False
        for reference, before in self._samples:
            tensor = reference()
            if tensor is None or tensor.is_meta or not len(before):
                continue
            is_known = True
            now = self._sample(tensor)
            if now.shape != before.shape:
                return 1.0
            difference = (now.double() - before.to(now.dtype).double()).nan_to_num(1.0, 1.0, 1.0)
            change += tensor.numel() * difference.square().mean().item()
            norm += tensor.numel() * before.double().square().mean().item()
        return (change / (norm or change or 1.0)) ** 0.5 if is_known else None


def checksums(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return the sum of the bits of each tensor, on its device. That does not wait for a GPU."""
    plain = (local_shard(each).detach().as_subclass(Tensor) for each in tensors)
    return [each.view(INTEGERS[each.element_size()]).sum(dtype=torch.int32) for each in plain]


def memory_view(tensor: Tensor) -> tuple[object, ...]:
    """Return a key that two tensors share only if they are the same view of the same memory."""
    shape = tensor.shape
    strides = [step for size, step in zip(shape, tensor.stride(), strict=True) if size != 1]
    return tensor.data_ptr(), tuple(shape), tuple(strides), tensor.dtype, tensor.device


def overlapping_pairs(tensors: Mapping[str, Tensor]) -> Iterator[tuple[str, str]]:
    """Yield the pairs of names whose tensors share memory, also one tensor under two names."""
    by_device: dict[torch.device, list[tuple[int, int, str]]] = {}
    for name, tensor in tensors.items():
        if tensor.numel() and tensor.device.type != "meta":
            start = tensor.data_ptr()
            end = start + _memory_extent(tensor) * tensor.element_size()
            by_device.setdefault(tensor.device, []).append((start, end, name))
    for spans in by_device.values():
        open_spans: list[tuple[int, int, str]] = []
        for span in sorted(spans):
            start, _, name = span
            open_spans = [earlier for earlier in open_spans if earlier[1] > start]
            for _, _, earlier_name in open_spans:
                if np.shares_memory(
                    _as_address_only_array(tensors[earlier_name]),
                    _as_address_only_array(tensors[name]),
                ):
                    yield earlier_name, name
            open_spans.append(span)


def overlaps_itself(tensor: Tensor) -> bool:
    """Tell whether several elements of `tensor` are the same memory, as in an expanded tensor."""
    dense = torch.ops.aten.is_non_overlapping_and_dense(tensor)
    if not tensor.numel() or tensor.device.type == "meta" or dense:
        return False
    offsets = torch.arange(_memory_extent(tensor)).as_strided(tensor.shape, tensor.stride())
    return len(np.unique(offsets.numpy())) < tensor.numel()


def _memory_extent(tensor: Tensor) -> int:
    """Return the number of elements from the tensor's first to its last in memory, with gaps."""
    return 1 + sum((n - 1) * step for n, step in zip(tensor.shape, tensor.stride(), strict=True))


def _as_address_only_array(tensor: Tensor) -> NDArray[np.void]:
    """Return an array with the tensor's address and strides, for `np.shares_memory` alone.

    It must never be read: the memory may be that of another device.
    """
    size = tensor.element_size()
    interface = {
        "version": 3,
        "typestr": f"|V{size}",
        "shape": tuple(tensor.shape),
        "strides": tuple(step * size for step in tensor.stride()),
        "data": (tensor.data_ptr(), True),
    }
    return np.asarray(SimpleNamespace(__array_interface__=interface))
