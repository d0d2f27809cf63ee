"""This worker's batches of a loader that a script has made for one machine."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from inspect import signature
from itertools import islice
from operator import itemgetter
from typing import Any

import numpy as np
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

from decent.runtime.data.division import Division
from decent.runtime.training.sharding import REPLACED, length_or_none, shard
from decent.runtime.world import here
from decent.schedule import stream

NOT_COPIED = (*REPLACED, "batch_size", "drop_last")
"""arguments of a DataLoader that say which samples form a batch"""


class Share:
    """This worker's part of each epoch of `loader`, which may be any iterable of batches."""

    def __init__(self, loader: Iterable[Any]) -> None:
        self.length = length_or_none(loader)
        """the batches in an epoch of all workers together"""
        self.epochs = 0
        """how many this process has read to their end"""
        self._drawn: _DrawnBatches | None = None
        self._loader = self._divide(loader)
        self._epoch: Iterator[Any] | None = None
        self._next: list[Any] = []  # a batch that is loaded, and not taken yet
        self._taken = 0  # in this epoch
        if getattr(self._loader, "reader", None) is not None:
            self._loader.reader.only_trains = True

    def _divide(self, loader: Any) -> Any:
        if not isinstance(loader, DataLoader) or type(loader).__iter__ is not DataLoader.__iter__:
            return shard(_Iterable(loader))
        if not isinstance(loader.dataset, IterableDataset):
            if has_plain_sampler(loader):
                loader = _with_batch_size(loader)
            else:
                self._drawn = _DrawnBatches(loader)
                settings: Any = {"collate_fn": itemgetter(0), "persistent_workers": False}
                loader = DataLoader(self._drawn, **_settings_of(loader) | settings)
            if len(loader.dataset) < here().n:
                return loader
        return shard(loader)

    @property
    def own_length(self) -> int | None:
        """The batches of this worker in an epoch, if all workers are equally fast."""
        return length_or_none(self._loader) if self.length else None

    @property
    def batch_size(self) -> int | None:
        """The samples in a batch, if these are what is divided."""
        return None if self._drawn is not None else getattr(self._loader, "batch_size", None)

    @property
    def division(self) -> Division | None:
        """What divides the epochs by speed, if they can be."""
        return getattr(self._loader, "division", None)

    @property
    def is_by_speed(self) -> bool:
        """True once the epochs are divided by speed."""
        return self.division is not None and self.division.is_leased

    def has_batch(self) -> bool:
        """Load the next batch of the present epoch, and return whether there is one. At the end of
        the last epoch, this waits until no other worker has samples to give away."""
        if not self._next and self._epoch is not None:
            self._next = [*islice(self._epoch, 1)]
            if not self._next:
                self._epoch = None
                self.epochs += 1
        return bool(self._next)

    def begin_epoch(self) -> bool:
        """Begin the next epoch, unless the present one has a batch. Return whether there is one."""
        if not self.has_batch():
            if self._drawn is not None:
                division = self.division if self.is_by_speed else None
                self._drawn.draw(self.epochs if division is None else division.epoch)
            self._epoch = iter(self._loader)
            self._taken = 0
        return self.has_batch()

    def take(self) -> Any:
        """Return the batch that `has_batch` has found."""
        self._taken += 1
        return self._next.pop()

    @property
    def is_ending(self) -> bool:
        """True if the latest batch is expected to be this worker's last one of the epoch."""
        if self.division is None or not self.is_by_speed:
            return self._taken == self.own_length
        least = self._loader.batch_size if self._loader.drop_last else 1
        return bool(self.division.samples_ahead < least)


def has_plain_sampler(loader: Any) -> bool:
    """Return whether a loader reads each sample once, in order or shuffled, in equal batches."""
    if type(loader.batch_sampler) is not BatchSampler:
        return False
    sampler: Any = loader.batch_sampler.sampler
    if type(sampler).__name__ in ("RandomSampler", "SeedableRandomSampler"):
        return not sampler.replacement and sampler.num_samples == len(loader.dataset)
    return type(sampler) is SequentialSampler


def with_batches(loader: Any, batches: Callable[[], Iterator[Any]]) -> Any:
    """Return a copy of `loader` that yields these `batches`. It keeps its type and attributes."""
    kind = type(type(loader).__name__, (type(loader),), {"__iter__": lambda _: batches()})
    copy: Any = object.__new__(kind)
    vars(copy).update(vars(loader))
    return copy


def _settings_of(loader: DataLoader[Any]) -> dict[str, Any]:
    names = [name for name in signature(DataLoader).parameters if name not in NOT_COPIED]
    return {name: getattr(loader, name) for name in names if hasattr(loader, name)}


def _with_batch_size(loader: Any) -> DataLoader[Any]:
    """Return a loader with a plain sampler in the form that `shard` takes."""
    batches = loader.batch_sampler
    shuffles = isinstance(batches.sampler, RandomSampler)
    settings = _settings_of(loader) | {"drop_last": batches.drop_last}
    return DataLoader(loader.dataset, batches.batch_size, shuffles, **settings)


class _Iterable:
    """Hides that the `batches` may be a list or a DataLoader."""

    def __init__(self, batches: Iterable[Any]) -> None:
        self._batches = batches

    def __iter__(self) -> Iterator[Any]:
        return iter(self._batches)

    def __len__(self) -> int:
        return len(self._batches)  # type: ignore[arg-type]


class _DrawnBatches(Dataset[Any]):
    """The batches of a `loader` with its own sampler, as the samples of a data set. All workers
    draw the same ones."""

    def __init__(self, loader: DataLoader[Any]) -> None:
        self._loader = loader
        self._length = len(loader)
        self._batches: list[Any] = []

    def draw(self, epoch: int) -> None:
        """Let the sampler choose the batches of an epoch."""
        loader = self._loader
        sampler: Any = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
        for each in (sampler, getattr(sampler, "sampler", sampler)):
            if hasattr(each, "set_epoch"):
                each.set_epoch(epoch)
        with _seeded(int(stream(here().config.seed, "sampler", epoch).integers(2**32))):
            self._batches = [*sampler]

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, number: int) -> Any:
        loader = self._loader
        chosen = self._batches[number % len(self._batches)]  # some samplers estimate their length
        if loader.batch_sampler is None:
            return loader.collate_fn(loader.dataset[chosen])
        return loader.collate_fn([loader.dataset[index] for index in chosen])


@contextmanager
def _seeded(seed: int) -> Iterator[None]:
    """Seed the random generators of Python, NumPy and torch for the block."""
    states = random.getstate(), np.random.get_state(), torch.get_rng_state()
    random.seed(seed)
    np.random.seed(seed)
    torch.default_generator.manual_seed(seed)
    try:
        yield
    finally:
        random.setstate(states[0])
        np.random.set_state(states[1])
        torch.set_rng_state(states[2])
