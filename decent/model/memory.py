"""Inspect the memory of tensors: whether it is shared, or held by this process."""

from collections.abc import Iterator, Mapping
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from decent.files import digests


def local_shard(tensor: Tensor) -> Tensor:
    """Return the shard that this process holds of a DTensor (as torch's `fully_shard` makes them),
    in the same memory; return any other tensor unchanged."""
    distributed: Any = tensor.detach() if hasattr(tensor, "to_local") else None
    shard: Tensor = tensor if distributed is None else distributed.to_local()
    return shard


def is_sharded(tensor: Tensor) -> bool:
    """Return whether this process holds only a shard of `tensor`."""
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
