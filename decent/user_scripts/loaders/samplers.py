"""Stand in for a loader's sampler, so that only this worker's part of a batch is loaded."""

import math
import zlib
from collections import UserDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import groupby, islice
from operator import index
from typing import Any

import torch
from torch.utils import data

from decent.learning.fingerprint import fingerprint_of_samples
from decent.worker.parts.bounds import WHOLE, PartBounds

SHUFFLING = (
    data.DistributedSampler,
    data.RandomSampler,
    data.SubsetRandomSampler,
    data.WeightedRandomSampler,
)
DIGESTED = 8
"""indices of a batch on which its digest depends"""
MOST_FIELDS = 16
"""of a batch that count for its width; a long list would take time in every step"""
WITHOUT_PROCESSES = {"num_workers": 0, "timeout": 0}


@contextmanager
def with_settings(loader: Any, settings: dict[str, Any]) -> Iterator[None]:
    """Give `loader` other attributes during the block, also those that torch forbids to change."""
    own = {name: vars(loader)[name] for name in settings}
    vars(loader).update(settings)
    try:
        yield
    finally:
        vars(loader).update(own)


class SamplerProxy:
    """Replaces a DataLoader's sampler, so that only this worker's part of a batch is loaded.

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

    def collating_part(self, loader: Any) -> Callable[[Any], Any]:
        """Return a function that gives this worker's part of a stream's batch, and a digest."""
        if self._part is None:
            self._part = torch.zeros(len(WHOLE), dtype=torch.float64, device="cpu")
            if loader.num_workers:
                self._part.share_memory_()  # type: ignore[no-untyped-call]
        part = None if loader.batch_sampler is None else self._part
        return _CollatePart(loader.collate_fn, part)

    def set_part(self, bounds: PartBounds) -> None:
        """Set the part of each batch that is collated from now on."""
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
class _CollatePart:
    collate: Callable[[Any], Any]
    part: torch.Tensor | None
    """None if the stream yields batches of its own"""

    def __call__(self, samples: Any) -> tuple[Any, int]:
        if self.part is None:
            return self.collate(samples), fingerprint_of_samples([samples])
        digest = fingerprint_of_samples([samples[0], samples[-1]])
        low, high, rounding, least, unit = self.part.tolist()
        bounds = PartBounds(low, high, rounding, int(least), int(unit))
        return self.collate(samples[bounds.to_indices(len(samples))]), digest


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


def reorder_for_worker(batches: Iterator[Any], me: int, workers: int) -> Iterator[Any]:
    """Yield the remaining batches of a shuffled epoch, in a different order for each worker.

    The last batch, which may be short, stays last.
    """
    rest = [*batches]
    start = me * max(0, len(rest) - 1) // workers
    yield from (*rest[start:-1], *rest[:start], *rest[-1:])
