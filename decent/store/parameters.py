"""Read and change a model's parameters by their places in the flat vector."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from itertools import accumulate

import torch
from torch import Tensor

from decent.worker.jobs import Observe
from decent.worker.slots import Array


class Parameters:
    """The `tensors` of a model, one after the other, as a vector of this `dtype`.

    They may be on any devices. If some have fewer bits, what they round off is kept, so that small
    changes add up.
    """

    def __init__(self, tensors: Sequence[Tensor], dtype: torch.dtype) -> None:
        self.tensors = tensors
        self.dtype = dtype
        self.are_rounded = any(each.dtype != dtype for each in tensors)
        self.observe: Observe = lambda span: nullcontext()
        self._starts = [0, *accumulate(each.numel() for each in tensors)]
        self.size = self._starts[-1]
        self._rounded_off: Tensor | None = None

    @classmethod
    def of_array(cls, vector: Array) -> Parameters:
        tensor = torch.from_numpy(vector)
        return cls([tensor], tensor.dtype)

    @property
    def device(self) -> torch.device:
        """The device of the largest tensor."""
        return max(self.tensors, key=Tensor.numel).device

    @property
    def may_be_tiled(self) -> bool:
        """Whether a short span costs no more than its values."""
        return all(each.is_cpu and each.is_contiguous() for each in self.tensors)

    def move_rounded_off(self, device: torch.device) -> None:
        """Keep what the tensors round off on `device` from now on."""
        if self.are_rounded:
            self._rounded_off = self._remainder(0, self.size, device)

    def read(self, start: int, out: Tensor) -> Tensor:
        """Return the values from `start` on: in `out`, or else as a view that must not change."""
        flats = [each.to(out.device) for each in self._opened(start, out)[2]]
        if self.are_rounded:
            torch._foreach_copy_(_split_like(out, flats), flats)
        elif len(flats) == 1:
            return flats[0]
        else:
            torch.cat(flats, out=out)
        if self._rounded_off is not None:
            out += self._remainder(start, len(out), out.device)
        return out

    def add(self, start: int, values: Tensor, factor: float = 1.0) -> None:
        """Add `factor` times `values` from `start` on. This may overwrite the `values`."""
        with self._changing(start, values) as flats:
            parts = _split_like(values, flats)
            if not self.are_rounded:
                torch._foreach_add_(flats, parts, alpha=factor)
                return
            remainder = self._remainder(start, len(values), values.device)
            torch.add(remainder, values, alpha=factor, out=values)
            torch._foreach_add_(parts, flats)
            self._store(start, values, flats)

    def write(self, start: int, values: Tensor) -> None:
        """Replace the values from `start` on. This may overwrite the `values`."""
        with self._changing(start, values) as flats:
            self._store(start, values, flats)

    def sample(self, stride: int) -> Tensor:
        """Return every `stride`-th value, on the device of the parameters."""
        device = self.device
        parts = [
            self._flat(number)[-start % stride :: stride].to(device)
            for number, start in enumerate(self._starts[:-1])
        ]
        values = torch.cat(parts).to(self.dtype)
        if self._rounded_off is not None:
            values += self._rounded_off[::stride].to(device)
        return values

    def _store(self, start: int, values: Tensor, flats: list[Tensor]) -> None:
        parts = _split_like(values, flats)
        torch._foreach_copy_(flats, parts)
        if self.are_rounded:
            torch._foreach_sub_(parts, flats)
            self._remainder(start, 0, values.device)
            assert self._rounded_off is not None
            self._rounded_off[start : start + len(values)] = values

    def _remainder(self, start: int, size: int, device: torch.device) -> Tensor:
        if self._rounded_off is None:
            self._rounded_off = torch.zeros(self.size, dtype=self.dtype, device=device)
        return self._rounded_off[start : start + size].to(device)

    def _flat(self, number: int) -> Tensor:
        """Return a tensor's values in one dimension: a view, or else a copy for `_put_back`."""
        return self.tensors[number].data.reshape(-1)

    def _put_back(self, number: int, flat: Tensor) -> None:
        data = self.tensors[number].data
        if not data.is_contiguous():
            data.copy_(flat.view(data.shape))

    def _opened(self, start: int, like: Tensor) -> tuple[range, list[Tensor], list[Tensor]]:
        """Return the tensors in a span as long as `like`: their numbers, values and parts."""
        stop = start + like.numel()
        numbers = range(bisect_right(self._starts, start) - 1, bisect_left(self._starts, stop))
        wholes = [*map(self._flat, numbers)]
        starts = self._starts[numbers.start : numbers.stop]
        parts = [
            each[max(0, start - first) : stop - first]
            for each, first in zip(wholes, starts, strict=True)
        ]
        return numbers, wholes, parts

    @contextmanager
    def _changing(self, start: int, like: Tensor) -> Iterator[list[Tensor]]:
        """Yield the tensors' values in a span, on the device of `like` and with its length."""
        numbers, wholes, parts = self._opened(start, like)
        moved = [each.to(like.device) for each in parts]
        with self.observe(slice(start, start + like.numel())):
            yield moved
        for number, whole, part, changed in zip(numbers, wholes, parts, moved, strict=True):
            if changed is not part:
                part.copy_(changed)
            self._put_back(number, whole)


def _split_like(values: Tensor, parts: Sequence[Tensor]) -> list[Tensor]:
    if len(parts) == 1:
        return [values]
    return list(values.split_with_sizes([each.numel() for each in parts]))
