"""Stand in for a loader's sampler, so that only this worker's part of a batch is loaded."""

from __future__ import annotations

import math
import zlib
from collections import UserDict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import chain, groupby, islice
from operator import index
from typing import Any

import torch

from decent.worker.parts.slices import WHOLE, BatchSlice

DIGESTED = 8
"""indices of a batch on which its digest depends"""
MOST_FIELDS = 16
"""of a batch that count for its width; a long list would take time in every step"""


class SamplerProxy:
    """Replaces a DataLoader's sampler, so that only this worker's slice of a batch is loaded.

    Persistent loader processes keep the same proxy across epochs.

    A stream has no sampler. There the part is cut out before the samples are collated.
    """

    def __init__(self) -> None:
        self.indices: Callable[[], Iterator[Any]] | None = None
        self.sampler: Any = None
        self._part: torch.Tensor | None = None

    def __iter__(self) -> Iterator[Any]:
        return iter(self.sampler) if self.indices is None else self.indices()

    def __len__(self) -> int:
        return len(self.sampler)

    def slicing_collate_fn(self, loader: Any) -> Callable[[Any], Any]:
        """Return the function that collates this worker's part of a stream's batch."""
        if self._part is None:
            self._part = torch.zeros(len(WHOLE), dtype=torch.float64, device="cpu")
            if loader.num_workers:
                self._part.share_memory_()  # type: ignore[no-untyped-call]
        if loader.batch_sampler is None:
            return loader.collate_fn  # type: ignore[no-any-return]
        return _CollateBatchSlice(loader.collate_fn, self._part)

    def set_part(self, bounds: BatchSlice) -> None:
        """Set the slice of each batch that is collated from now on."""
        assert self._part is not None
        self._part.numpy()[:] = bounds


class Indices:
    """An iterator over `batches` that can be saved and restored if the `original` can."""

    def __init__(self, batches: Iterator[Any], original: object) -> None:
        self._batches = batches
        forward_state(self, original)

    def __iter__(self) -> Indices:
        return self

    def __next__(self) -> Any:
        return next(self._batches)


def forward_state(stand_in: object, original: object) -> None:
    """Give `stand_in` the methods with which StatefulDataLoader saves and restores `original`."""
    for name in ("state_dict", "load_state_dict"):
        if hasattr(original, name):
            setattr(stand_in, name, getattr(original, name))


@dataclass
class _CollateBatchSlice:
    collate: Callable[[Any], Any]
    part: torch.Tensor

    def __call__(self, samples: list[Any]) -> Any:
        low, high, rounding, least, unit = self.part.tolist()
        bounds = BatchSlice(low, high, rounding, int(least), int(unit))
        return self.collate(samples[bounds.to_indices(len(samples))])


def count_indices(batch: Any) -> int:
    """Return the number of indices in a sampler's `batch`; 1 if it is not a list of indices."""
    is_array = getattr(batch, "ndim", 0) == 1
    return len(batch) if isinstance(batch, list | range) or is_array else 1


def digest_of_indices(batch: Any) -> int:
    """Return a digest of a sampler's `batch`; 0 unless it has numbers, which all machines share."""
    try:
        numbers = [*map(index, islice(batch, DIGESTED))]
    except TypeError:
        return 0
    return 1 + zlib.crc32(str(numbers).encode())


def width_of(batch: object, samples: int, depth: int = 2) -> int:
    """Return the values per sample in those tensors of `batch` that have a row for each sample."""
    if isinstance(batch, torch.Tensor):
        has_rows = not batch.is_nested and batch.shape[:1] == (samples,)
        return math.prod(batch.shape[1:]) if has_rows else 0
    if not (depth and isinstance(batch, dict | UserDict | list | tuple)):
        return 0
    fields = batch if isinstance(batch, list | tuple) else batch.values()
    return sum(width_of(each, samples, depth - 1) for each in islice(fields, MOST_FIELDS))


def repeats_every_sample(batch: Any) -> bool:
    return all(len([*run]) > 1 for _, run in groupby(map(repr, batch)))


def reorder_for_worker(
    batches: Iterator[Any], latest: Any, is_endless: bool, me: int, workers: int
) -> Iterator[Any]:
    """Yield the remaining batches of an epoch, in a different order for each worker.

    Equal batches stay together, also with the `latest` one. The last batch, which may be short,
    stays last.
    """
    runs = ([*run] for _, run in groupby(chain([latest], batches), repr))
    yield from next(runs)[1:]
    if is_endless:
        yield from chain.from_iterable(islice(runs, me, None, workers))
        return
    rest = [*runs]
    start = me * max(0, len(rest) - 1) // workers
    yield from chain.from_iterable([*rest[start:-1], *rest[:start], *rest[-1:]])


def rotate_batches(batches: Iterator[Any], count: int) -> Iterator[Any]:
    """Yield the first `count` batches last."""
    first = [*islice(batches, count)]
    yield from batches
    yield from first
