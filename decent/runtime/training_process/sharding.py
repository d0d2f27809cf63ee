"""`decent.shard`: this worker's share of the data.

A share has the type of the data wherever possible, so that a script can go on to use it in the same
way: a data set of Hugging Face's `datasets` still has `map`, and a stream its length and
`set_epoch`.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from dataclasses import replace
from functools import lru_cache, partial
from inspect import signature
from itertools import islice
from typing import Any, cast

import torch
from torch.utils import data as sets
from torch.utils.data import DataLoader, IterableDataset

from decent.errors import TaskError
from decent.learning.fingerprint import fingerprint
from decent.model.row_names import is_from
from decent.runtime.data.division import EpochDivision, LoaderData
from decent.runtime.data.readers import DataShard, Reader
from decent.runtime.world import World, here
from decent.schedule import stream

REPLACED = ("dataset", "shuffle", "sampler", "batch_sampler")
"""arguments of a DataLoader that `shard` does not copy"""


def shard(data: Any) -> Any:
    """Return this worker's share of a data set, of a DataLoader's data, or of any iterable.

    Call it at every worker with the same data. A single worker gets all data. If several processes
    train one worker, each gets a share of its own.

    Loaders and streams continue where training stopped if the worker is restarted, or the run
    resumed (see `readers`).

    Data with a length is divided by a random permutation, which all workers derive from the run's
    seed: shares are disjoint, and their sizes differ by at most one. Streams, and loaders that do
    not shuffle, give every n-th sample to a worker. A loader that shuffles divides the data again
    in each epoch, and repeats a few samples so that all workers get equally many.

    If `Gossip` knows the planned steps, the loader that is trained on gives fast workers more of an
    epoch, and leaves out none of it (see `division`). With `work.data = "private"`, workers have
    data of their own, and each keeps all of them.

    Raises TaskError for fewer samples than workers, and for a loader with its own sampler.
    """
    world = here()
    if world.config.work.data == "private":
        world = replace(world, me=0, n=1)
    world = replace(
        world, me=world.me % world.n * world.ranks + world.rank, n=world.n * world.ranks
    )
    if world.n == 1 and world.folder is None:
        return data
    if isinstance(data, DataLoader):
        return _shard_loader(data, world)
    is_stream = isinstance(data, IterableDataset) or not hasattr(data, "__getitem__")
    if world.n == 1 and (not is_stream or is_from(data, "datasets", "IterableDataset")):
        return data
    if is_from(data, "datasets", "DatasetDict", "IterableDatasetDict"):
        return type(data)({split: shard(part) for split, part in data.items()})
    if is_from(data, "datasets", "IterableDataset"):
        from datasets.distributed import split_dataset_by_node

        return split_dataset_by_node(data, world.me, world.n)
    if is_stream:
        return _shard_stream(data, world)
    _check_size(len(data), world)
    order = stream(world.config.seed, "shard").permutation(len(data))
    own = sorted(order[world.me :: world.n].tolist())
    _register_shard(data, world)
    if is_from(data, "datasets", "Dataset"):
        return data.select(own)
    if is_from(data, "pandas", "DataFrame", "Series"):
        return data.iloc[own]
    return sets.Subset(data, own)


def _register_shard(
    data: Any, world: World, reader: Reader | None = None, batch_size: int = 1
) -> int:
    """Register this worker's shard of `data`, and return the data set's fingerprint."""
    workers = world.n // world.ranks
    own = len(range(world.me // world.ranks, len(data), workers))
    share = DataShard(len(data), own, fingerprint(data), reader, batch_size * world.ranks)
    if world.folder is not None:
        world.readers.shares.append(share)
    return share.fingerprint


class StridedStream(IterableDataset[Any]):
    """The items `first`, `first` + `n`, … of the stream `data`. It has the other attributes of
    `data` too, such as `set_epoch`."""

    def __init__(self, data: Iterable[Any], first: int, n: int) -> None:
        self.data = data
        self.first = first
        self.n = n
        self.reader: Reader | None = None
        """continues after a restart"""
        self.in_loader = False
        """whether a `ResumableLoader` counts what is read"""

    def __iter__(self) -> Iterator[Any]:
        if self.reader is None or self.in_loader:
            return self._items_of_share(0, 0)
        return self.reader.read(self._items_of_share)

    def _items_of_share(self, epoch: int, skipped: int) -> Iterator[Any]:
        return islice(iter(self.data), self.first + skipped * self.n, None, self.n)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or name == "data":  # as when it is copied or unpickled
            raise AttributeError(name)
        found = getattr(self.data, name)
        if name == "set_epoch" and self.reader is not None:
            return partial(_set_epoch, found, self.reader)
        return found


def _set_epoch(set_epoch: Callable[[int], object], reader: Reader, number: int) -> None:
    """Call a stream's `set_epoch`, with the script's epoch `number` corrected after a restart."""
    reader.number = number
    set_epoch(reader.epoch(number))


class SizedStridedStream(StridedStream):
    """Every n-th item of a stream that has a length."""

    def __len__(self) -> int:
        return len(range(self.first, len(self.data), self.n))  # type: ignore[arg-type]


def _shard_stream(data: Iterable[Any], world: World) -> StridedStream:
    kind = SizedStridedStream if isinstance(data, Sized) else StridedStream
    share = kind(data, world.me, world.n)
    if world.folder is not None:
        share.reader = world.readers.add(partial(length_or_none, share))
    return share


def length_or_none(data: Any) -> int | None:
    """Return the length of a stream or loader, or None if it has none."""
    try:
        return len(data)
    except TypeError:
        return None


# loaders


class ResumableLoader(DataLoader[Any]):
    """A loader that continues where training stopped, if this worker is restarted."""

    reader: Reader | None = None
    division: EpochDivision | None = None

    def __getstate__(self) -> dict[str, Any]:
        """Pickle the loader without its sample assignment, as copies do not feed training."""
        return vars(self) | {"division": None}

    def __iter__(self) -> Any:
        if self.reader is None:
            return super().__iter__()
        return self.reader.read(self._batches)

    def _batches(self, epoch: int, skipped: int) -> Iterator[Any]:
        division = self.division
        assert self.reader is not None
        if division is None or division.is_open or not self.reader.is_training_pass:
            return self._read_batches(epoch, skipped, None)
        self.reader.before_pass(division)
        return division.read(epoch, partial(self._read_batches, epoch, skipped))

    def _read_batches(
        self, epoch: int, skipped: int, division: EpochDivision | None
    ) -> Iterator[Any]:
        if isinstance(self.sampler, EpochSampler | StridedSampler):
            self.sampler.begin(epoch, skipped * (self.batch_size or 1), division)
            skipped = 0
        return islice(super().__iter__(), skipped, None)


class EpochSampler(sets.DistributedSampler[Any]):
    """A sampler that begins a new epoch, with another order, each time it is iterated."""

    reader: Reader | None = None
    _skipped = 0
    _division: EpochDivision | None = None

    def begin(self, epoch: int, skipped: int, division: EpochDivision | None) -> None:
        """Set the next iteration's `epoch`, and skip its first `skipped` samples.

        If a `division` is given, it chooses the samples.
        """
        self.epoch = epoch
        self._skipped = skipped
        self._division = division

    def order(self, epoch: int) -> Sequence[int]:
        """Return the indices of all workers' samples in an epoch, as the base class draws them."""
        return _permutation(len(self.dataset), self.seed + epoch)  # type: ignore[arg-type]

    def set_epoch(self, epoch: int) -> None:
        super().set_epoch(epoch)
        if self.reader is not None:
            self.reader.number = epoch

    def __iter__(self) -> Iterator[Any]:
        found = islice(super().__iter__(), self._skipped, None)
        division = self._division
        self.begin(self.epoch + 1, 0, None)
        return found if division is None else division.indices(found)


@lru_cache(maxsize=3)
def _permutation(samples: int, seed: int) -> Sequence[int]:
    generator = torch.Generator().manual_seed(seed)
    order: Any = torch.randperm(samples, generator=generator, device="cpu").numpy()
    return cast(Sequence[int], order)


class StridedSampler(sets.Sampler[int]):
    """A sampler of every n-th index from `first` on, so that shards need no padding or dropping."""

    def __init__(self, samples: int, first: int, n: int) -> None:
        self._own = range(first, samples, n)
        self._skipped = 0
        self._division: EpochDivision | None = None

    def begin(self, epoch: int, skipped: int, division: EpochDivision | None) -> None:
        """Skip the first `skipped` samples in the next iteration; all epochs have one order.

        If a `division` is given, it chooses the samples.
        """
        self._skipped = skipped
        self._division = division

    def order(self, epoch: int) -> Sequence[int]:
        """Return the indices of all workers' samples in an epoch."""
        return range(self._own.stop)

    def __iter__(self) -> Iterator[int]:
        found = iter(self._own[self._skipped :])
        division = self._division
        self.begin(0, 0, None)
        return found if division is None else division.indices(found)

    def __len__(self) -> int:
        return len(self._own)


def _shard_loader(loader: DataLoader[Any], world: World) -> DataLoader[Any]:
    names = [name for name in signature(DataLoader).parameters if name not in REPLACED]
    settings: Any = {name: getattr(loader, name) for name in names if hasattr(loader, name)}
    data: Any = loader.dataset
    if isinstance(data, IterableDataset):
        stream = _shard_stream(data, world)
        stream.in_loader = True
        share = ResumableLoader(stream, **settings)
        if stream.reader is not None:
            stream.reader.length = partial(length_or_none, share)
        share.reader = stream.reader
        return share
    if world.n == 1 and not _can_replace_sampler(loader):
        share = _loader_with_user_sampler(loader, settings)
    else:
        _check_sampler(loader)
        _check_size(len(data), world)
        share = ResumableLoader(data, sampler=_sampler_of_share(loader, world), **settings)
    if world.folder is not None:
        share.reader = world.readers.add(partial(length_or_none, share))
        if isinstance(share.sampler, EpochSampler):
            share.sampler.reader = share.reader
        if isinstance(share.sampler, EpochSampler | StridedSampler):
            size = share.batch_size
            found = _register_shard(data, world, share.reader, size or 1)
            if size and world.ranks == 1:
                order = share.sampler.order
                share.division = EpochDivision(
                    LoaderData(len(data), found, world.n, size, len(share), order)
                )
                world.readers.divisions.append(share.division)
    return share


def _sampler_of_share(loader: DataLoader[Any], world: World) -> sets.Sampler[Any]:
    data: Any = loader.dataset
    shuffles = type(loader.sampler) is sets.RandomSampler
    if shuffles or world.ranks > 1:  # processes of one worker have to run equally many batches
        seed = world.config.seed
        return EpochSampler(data, world.n, world.me, shuffles, seed, loader.drop_last)
    return StridedSampler(len(data), world.me, world.n)


def _can_replace_sampler(loader: DataLoader[Any]) -> bool:
    """Return whether a sampler of decent can read the same samples as that of the loader."""
    sampler = loader.sampler
    if type(loader.batch_sampler) not in (sets.BatchSampler, type(None)):
        return False
    if type(sampler) is sets.RandomSampler:
        return not sampler.replacement and sampler.num_samples == len(loader.dataset)  # type: ignore[arg-type]
    return type(sampler) is sets.SequentialSampler


def _loader_with_user_sampler(loader: DataLoader[Any], settings: dict[str, Any]) -> ResumableLoader:
    """Rebuild `loader` as a `ResumableLoader` with the user's sampler, without sharding it."""
    if type(loader.batch_sampler) is sets.BatchSampler or loader.batch_sampler is None:
        return ResumableLoader(loader.dataset, sampler=loader.sampler, **settings)
    settings = {
        name: each for name, each in settings.items() if name not in ("batch_size", "drop_last")
    }
    return ResumableLoader(loader.dataset, batch_sampler=loader.batch_sampler, **settings)


def _check_sampler(loader: DataLoader[Any]) -> None:
    """Raise TaskError for a loader with a sampler of the user's."""
    if type(loader.sampler) not in (sets.RandomSampler, sets.SequentialSampler):
        sampler: Any = loader.sampler
    elif type(loader.batch_sampler) not in (sets.BatchSampler, type(None)):
        sampler = loader.batch_sampler
    else:
        return
    raise TaskError(
        f"shard() cannot divide a loader that has its own sampler ({type(sampler).__name__})",
        remedy="create the loader on decent.shard(dataset), or let the sampler use decent.world()",
    )


def _check_size(samples: int, world: World) -> None:
    if not samples:
        raise TaskError(
            "the data set has no samples", remedy="check the path of this machine's data"
        )
    if samples < world.n:
        raise TaskError(
            f"{samples} samples are not enough for {world.n} workers",
            remedy=f"use at most {samples} workers, or give all samples to each worker",
        )
