"""Divide a labelled data set among the workers, and draw batches from each worker's data.

The shards follow from a seed and are disjoint:

- `divide_evenly`: equal sizes, classes at random.
- `divide_by_class`: the samples of each class are divided in proportions q ~ Dir(α·1_workers).
  Every sample belongs to exactly one worker, and sizes differ (Hsu et al., arXiv 1909.06335, and
  others). `dirichlet_split` does this to a user's data set.
- `divide_skewed`: equal sizes; worker k's classes are drawn from q_k ~ Dir(α·1_classes), as in
  *A Single Merging Suffices* (arXiv 2507.06542, App. C.1), but without overlap.

The smaller α, the fewer classes a worker sees. A shard is a sorted array of indices (int64).

Every batch has exactly `batch_size` samples. Batches are cut from an endless sequence of
permutations, one after the other. So all samples are seen equally often, none is dropped, and a
data set smaller than a batch is repeated within it.
"""

import math
from collections.abc import Iterator
from functools import lru_cache
from itertools import islice
from typing import Any

import numpy as np
import torch
from numpy.typing import ArrayLike, NDArray
from torch.utils.data import DataLoader, Dataset, IterableDataset, Subset, TensorDataset

from decent.errors import TaskError
from decent.learning.labels import class_numbers
from decent.learning.task import Task
from decent.schedule import stream

Indices = NDArray[np.int64]
TRIES = 100


def dirichlet_split(
    dataset: Any, workers: int, alpha: float = 0.1, seed: int = 0, *, labels: Any = None
) -> list[Subset[Any]]:
    """Split a data set into one `Subset` for each worker, with skewed classes.

    Each class is divided among the workers in proportions drawn from Dirichlet(`alpha`). The
    smaller `alpha`, the fewer classes a worker sees. Every sample goes to exactly one worker, and
    the same arguments give the same split in every process. If a worker would be empty, the split
    is drawn again; if that does not help, the worker gets one sample of the largest share.

    `labels` has a whole number or a string for each sample, or is the name of a column. By default
    they are the data set's `targets` or `labels`, the second tensor of a `TensorDataset`, or the
    label column of a Hugging Face data set. Otherwise every sample is loaded, and its second item
    or its entry "label" is used.

    Raises TaskError if there are no such labels, or fewer samples than workers.
    """
    shards = _cached_shards(class_numbers(dataset, labels).tobytes(), workers, alpha, seed)
    return [Subset(dataset, shard.tolist()) for shard in shards]


@lru_cache(maxsize=2)
def _cached_shards(classes: bytes, workers: int, alpha: float, seed: int) -> list[Indices]:
    """Divide samples by their `classes` (int64) once, although each simulated worker asks."""
    return divide_by_class(np.frombuffer(classes, np.int64), workers, alpha, seed, minimum=1)


def divide_evenly(samples: int, workers: int, seed: int) -> list[Indices]:
    """Divide all `samples` into `workers` shards whose sizes differ by at most one."""
    _check_enough_samples(workers, samples, 1)
    order = stream(seed, "shards", "uniform").permutation(samples)
    return [np.sort(part) for part in np.array_split(order, workers)]


def divide_by_class(
    labels: ArrayLike, workers: int, alpha: float, seed: int, minimum: int = 8
) -> list[Indices]:
    """Divide the samples class by class, so that each worker gets at least `minimum`.

    If a worker gets fewer, the shards are drawn again; after `TRIES` draws, samples are moved.
    """
    classes, samples = _indices_by_class(labels, alpha)
    _check_enough_samples(workers, samples, minimum)
    rng = stream(seed, "shards", "dirichlet")
    for _ in range(TRIES):
        shards = _divide_classes(classes, workers, alpha, rng)
        if min(map(len, shards)) >= minimum:
            break
    else:
        _fill_small_shards(shards, minimum, rng)
    return [np.sort(shard) for shard in shards]


def divide_skewed(
    labels: ArrayLike, workers: int, samples: int, alpha: float, seed: int
) -> list[Indices]:
    """Give each worker `samples` samples, with class proportions drawn from Dirichlet(`alpha`).

    When a class is used up, others replace it.
    """
    classes, available = _indices_by_class(labels, alpha)
    _check_enough_samples(workers, available, samples)
    rng = stream(seed, "shards", "skewed")
    stock = [list(rng.permutation(members)) for members in classes]
    shards = []
    for _ in range(workers):
        wanted = _draw_dirichlet(rng, alpha, len(classes))
        shard: list[np.int64] = []
        while len(shard) < samples:
            counts = _draw_class_counts(stock, wanted, samples - len(shard), rng)
            for pile, count in zip(stock, counts, strict=True):
                shard += [pile.pop() for _ in range(count)]
        shards.append(np.sort(np.array(shard, dtype=np.int64)))
    return shards


def _indices_by_class(labels: ArrayLike, alpha: float) -> tuple[list[Indices], int]:
    """Return the indices of each class, and the number of samples."""
    values = np.asarray(labels)
    if values.ndim != 1:
        raise TaskError(
            f"labels have shape {values.shape}, but must be one-dimensional",
            remedy="give one label for each sample",
        )
    if not (math.isfinite(alpha) and alpha > 0):
        raise TaskError(f"alpha = {alpha} is not a finite number above 0")
    return [np.flatnonzero(values == label) for label in np.unique(values)], len(values)


def _check_enough_samples(workers: int, samples: int, minimum: int) -> None:
    """Raise TaskError if `samples` are not enough for `minimum` samples at each worker."""
    if workers < 1 or minimum < 0:
        raise TaskError(
            f"cannot divide a data set among {workers} workers with {minimum} samples each",
            remedy="use 1 worker or more, and 0 samples or more",
        )
    if workers * minimum > samples:
        remedy = f"use at most {samples // minimum} workers"
        if samples >= workers:
            remedy += f", or at most {samples // workers} samples for each"
        raise TaskError(
            f"{workers} workers with {minimum} samples each need {workers * minimum} samples, but "
            f"the data set has {samples}",
            remedy=remedy,
        )


def _draw_dirichlet(rng: np.random.Generator, alpha: float, parts: int) -> NDArray[np.float64]:
    """Draw from Dir(α·1). For tiny α, where numpy returns NaN, one part gets everything."""
    shares: NDArray[np.float64] = rng.dirichlet(np.full(parts, alpha))
    if not np.isfinite(shares).all():
        shares = np.zeros(parts)
        shares[rng.integers(parts)] = 1.0
    return shares


def _divide_classes(
    classes: list[Indices], workers: int, alpha: float, rng: np.random.Generator
) -> list[Indices]:
    """Divide each class among the workers, in random proportions."""
    samples = [np.empty(0, dtype=np.int64)]
    owners = [np.empty(0, dtype=np.int64)]
    for members in classes:
        cuts = np.cumsum(_draw_dirichlet(rng, alpha, workers))[:-1] * len(members)
        counts = np.diff(np.rint(cuts).astype(int), prepend=0, append=len(members))
        samples.append(rng.permutation(members))
        owners.append(np.repeat(np.arange(workers), counts))
    owner = np.concatenate(owners)
    ends = np.cumsum(np.bincount(owner, minlength=workers))
    return np.split(np.concatenate(samples)[np.argsort(owner, kind="stable")], ends[:-1])


def _fill_small_shards(shards: list[Indices], minimum: int, rng: np.random.Generator) -> None:
    """Move samples drawn at random from the largest shard to those below `minimum`."""
    sizes = np.array([len(shard) for shard in shards])
    for worker in range(len(shards)):
        while (missing := minimum - len(shards[worker])) > 0:
            largest = int(sizes.argmax())
            pile = rng.permutation(shards[largest])
            count = min(missing, len(pile) - minimum)
            shards[largest] = pile[count:]
            shards[worker] = np.concatenate([shards[worker], pile[:count]])
            sizes[largest] -= count
            sizes[worker] += count


def _draw_class_counts(
    stock: list[list[np.int64]],
    wanted: NDArray[np.float64],
    count: int,
    rng: np.random.Generator,
) -> list[int]:
    """Draw up to `count` samples' class counts, limited by what `stock` has left of each class."""
    left = np.array([len(pile) for pile in stock])
    shares = wanted * (left > 0)
    if shares.sum() <= 0:
        shares = left.astype(float)
    drawn = rng.multinomial(count, shares / shares.sum())
    return [int(n) for n in np.minimum(drawn, left)]


# batches


def worker_dataset(task: Task, worker: int, workers: int) -> Dataset[Any]:
    """Return the worker's data. Raises TaskError if batches cannot be drawn from it."""
    data = task.data(worker, workers)
    indexed = hasattr(data, "__getitem__") and not isinstance(data, IterableDataset)
    if not (indexed and hasattr(data, "__len__") and len(data)):
        raise TaskError(
            f"task {task.name!r}: the data of worker {worker} cannot be indexed or are empty: "
            f"{data!r}",
            remedy="return a data set with a length of 1 or more and items 0, 1, …",
        )
    return data


def endless_batches(
    data: Dataset[Any], batch_size: int, rng: np.random.Generator, skip: int = 0
) -> Iterator[Any]:
    """Yield batches of `data` without end, except the first `skip`; the order depends on `rng`."""
    if batch_size < 1:
        raise TaskError(f"batch_size = {batch_size} is less than 1")
    drawn = islice(batch_indices(len(data), batch_size, rng), skip, None)  # type: ignore[arg-type]
    if isinstance(data, TensorDataset):  # in memory: faster without a loader
        columns = data.tensors
        return ([each[chosen] for each in columns] for chosen in map(torch.from_numpy, drawn))
    seeds = torch.Generator().manual_seed(0)  # or the loader would change the global generator
    return iter(DataLoader(data, batch_sampler=map(list, drawn), generator=seeds))


def batch_indices(samples: int, batch_size: int, rng: np.random.Generator) -> Iterator[Indices]:
    """Yield the indices [batch_size] of one batch after the other."""
    waiting = np.empty(0, dtype=np.int64)
    while True:
        while len(waiting) < batch_size:
            waiting = np.concatenate([waiting, rng.permutation(samples)])
        yield waiting[:batch_size]
        waiting = waiting[batch_size:]
