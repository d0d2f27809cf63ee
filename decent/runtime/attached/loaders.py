"""Find out which of a script's loaders it trains on, and give it only its part of their batches.

A pass over a loader *trains* once an optimizer has stepped after one of its batches. Until then its
batches are whole. A later pass trains from its start, if the model is in a mode in which an earlier
one began that trained. All other passes stay whole.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator, Sized
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from itertools import chain, groupby, islice
from typing import Any, NamedTuple, Protocol
from weakref import WeakKeyDictionary

import torch
from torch.utils.data import DataLoader, IterableDataset

from decent.runtime.attached.random_numbers import RandomStream, draws_only_at_start
from decent.worker.parts.slices import WHOLE, BatchSlice

REMEMBERED = 16
"""loaders that have trained, and parts of each pass"""
RESTART_S = 2.0
"""Loader processes that have started within this time start again, to drop their whole batches."""
DELAY = 8
"""If a stream's batches are whole, each worker reads so many further ahead than the one before."""


class TrainingPosition(Protocol):
    """The interface through which data loaders read the training step and their batch slice."""

    @property
    def step(self) -> int: ...
    @property
    def mode(self) -> tuple[bool, ...]: ...
    @property
    def is_over(self) -> bool: ...
    @property
    def place(self) -> tuple[int, int]: ...
    def bounds_of_batch(self, step: int) -> BatchSlice: ...
    def on_batch(self) -> None: ...


class Cut(NamedTuple):
    """The `size` of a part, that of its `whole` batch, and its `share` of a full batch.

    It `is_usual` unless the batch is short, or the first of a pass. Neither are those that other
    processes cut from a stream, because a new size reaches them at an uncertain batch.
    """

    size: int = 1
    whole: int = 1
    share: float = 1.0
    is_usual: bool = True


@dataclass(eq=False)
class LoaderUsage:
    """The observed batch size and usage of a DataLoader, kept even if each epoch recreates it."""

    dataset: Any
    size: int = 0
    """the samples in its first batch"""
    batches: int = 0
    """in a pass; 0 if that is not known"""
    latest: Cut = field(default_factory=Cut)
    """of the latest step"""
    borne: set[int] = field(default_factory=set)
    """the sizes of the parts of full batches on which the script has made a step"""
    has_groups: bool = False
    """whether its first batch has each of its samples several times"""
    modes: set[object] = field(default_factory=set)
    """of the model, at the start of passes that have trained"""
    per_step: int = 0
    """batches; 0 until that is known"""
    first_step: int = 0
    """the batches before its first step"""
    prefetched: int = 0
    """the batches that its own processes load in advance"""

    @property
    def prefetched_batches(self) -> int:
        """The number of batches that the script fetches ahead of the step that uses them."""
        return max(0, self.first_step - self.per_step) if self.per_step else 0


class LoaderTracker:
    """Tracks the script's iterations over DataLoaders, to find those that feed training.

    `iterate` is torch's `DataLoader.__iter__`.

    `on_pass_end(may_wait)` is called when the script has used all of a pass that trains, or has
    left it.
    """

    def __init__(self, iterate: Callable[[Any], Any], on_pass_end: Callable[[bool], None]) -> None:
        self.iterate = iterate
        self.on_pass_end = on_pass_end
        self.steps: TrainingPosition | None = None
        """None while no training has begun"""
        self.numbers: Callable[[int, int], RandomStream] | None = None
        """see `RandomNumbers.for_sampler`; None while the global generators agree"""
        self.training: list[LoaderUsage] = []
        """those on which the latest step with a new batch has trained"""
        self.first_batch_s: float | None = None
        """when the pass that began last had loaded its first batch"""
        self.begun = 0
        """the number of passes so far"""
        self.first_trained: int | None = None
        """the number of the first pass that has trained"""
        self.fitting: tuple[int, BatchSlice] | None = None
        """if whole batches do not fit in memory: that number, and the slice that does"""
        self._fitted = set[object]()  # the kinds of loaders that get this slice
        self._passes: list[LoaderPass] = []  # that are open, or have ended since the latest step
        self._sources: dict[tuple[object, ...], LoaderUsage] = {}
        self._doubtful: list[LoaderPass] = []  # which the next step has to confirm
        self._proxies = WeakKeyDictionary[Any, _SamplerProxy]()

    def begin_pass(self, loader: DataLoader[Any]) -> Iterator[Any]:
        """Start an observed iteration over `loader`, and return its iterator."""
        sampler = getattr(loader.batch_sampler, "sampler", loader.sampler)
        key = id(loader.dataset), type(sampler), getattr(loader.batch_sampler, "batch_size", None)
        source = self._sources.get(key) or LoaderUsage(loader.dataset)
        proxy = self._proxies.setdefault(loader, _SamplerProxy())
        self._passes = [each for each in self._passes if each.is_open or each.is_pending]
        self.begun += 1
        if self.fitting and self.first_trained is None and self.begun >= self.fitting[0]:
            self._fitted.add(key[1:])
        began = LoaderPass(self, loader, key, source, proxy, len(self._passes))
        self._passes.append(began)
        return _LoaderIterator(began)

    def undivided_slice(self, key: tuple[object, ...]) -> BatchSlice:
        """Return the slice of a batch that is not divided: all of it, unless memory is lacking."""
        may_train = self.steps is None or any(self.steps.mode) or key in self._sources
        is_fitted = key[1:] in self._fitted and may_train and torch.is_grad_enabled()
        return self.fitting[1] if self.fitting and is_fitted else WHOLE

    @property
    def in_use(self) -> list[LoaderPass]:
        """The passes whose batches the script trains on now; before its first step, any."""
        used = [each for each in self._passes if each.unused or each.is_pending]
        return [each for each in used if each.trains or self.steps is None]

    def is_watched(self, loader: DataLoader[Any]) -> bool:
        """Return whether a new iteration over `loader` has to be observed."""
        return torch.is_grad_enabled() or (loader.persistent_workers and loader in self._proxies)

    @property
    def is_in_pass(self) -> bool:
        """True while the script is iterating over a training loader."""
        return any(each.trains and (each.is_open or each.is_pending) for each in self._passes)

    @property
    def has_begun_pass(self) -> bool:
        """True if the script has fetched a batch, but not stepped yet in any open iteration."""
        opened = [each for each in self._passes if each.is_open]
        return any(each.unused for each in opened) and not any(each.steps for each in opened)

    def trains_on(self, loader: Any) -> bool:
        """Return whether the latest iteration over `loader` is used for training."""
        return next((each.trains for each in self._passes[::-1] if each.loader is loader), False)

    def forget_training_loaders(self) -> None:
        """Forget which loaders feed training, before the script starts another training."""
        self._sources.clear()
        self.training = []
        for each in self._passes:
            each.trains = False
            each.began_at = 0

    def on_step(self) -> bool:
        """Attribute an optimizer step to its loaders. Return whether it completed an epoch."""
        used = [each for each in self._passes if each.unused and (each.is_open or each.trains)]
        for each in self._doubtful:  # such as an endless pass for tests, next to that for training
            if each.is_open and each not in used:
                each.trains = False
                each.source.modes.clear()
        doubted = [each.key for each in self._doubtful]
        self._doubtful = [each for each in used if len(used) > 1 and not each.trains]
        if not used and self._passes and self._passes[-1].is_abandoned:  # next(iter(loader))
            self._doubtful = self._passes[-1:]
            used = [each for each in self._doubtful if each.key in doubted]
        if used and self.first_trained is None:
            self.first_trained = used[0].ordinal
        for each in used:
            each.mark_as_training()
            self._sources[each.key] = self._sources.pop(each.key, each.source)
        while len(self._sources) > REMEMBERED:
            del self._sources[next(iter(self._sources))]
        self.training = [each.source for each in used] or self.training
        has_ended = any(each.is_pending for each in self._passes)
        self._passes = [each for each in self._passes if each.is_open]
        for each in self._passes:
            each.unused = 0
        return has_ended

    @property
    def has_skipped_parts(self) -> bool:
        """True if the script skips batches that were split, and only trains on full-size ones."""
        return any(each.was_refused and each.trains for each in self._passes)


class LoaderPass:
    """One iteration over a DataLoader, which yields this worker's slice of each training batch.

    `number` counts the other iterations that were open when it began.
    """

    def __init__(
        self,
        loaders: LoaderTracker,
        loader: Any,
        key: tuple[object, ...],
        source: LoaderUsage,
        proxy: _SamplerProxy,
        number: int,
    ) -> None:
        steps = loaders.steps
        self.key = key
        self.source = source
        self.ordinal = loaders.begun
        self.began_at = steps.step if steps else 0
        self._mode = steps.mode if steps else None
        self.trains = self._mode in source.modes and torch.is_grad_enabled()
        self.unused = 0
        """batches since the latest step"""
        self.is_open = True
        self.is_pending = False
        """whether it has ended, and the script has yet to use its last batch"""
        self.is_abandoned = False
        """whether the script has left it after its first batch"""
        self.was_refused = False
        """whether no step has followed the first parts that it gave"""
        self._loaders = loaders
        self.loader = loader
        self._proxy = proxy
        self._number = number
        self._numbers: RandomStream | None = None
        self._is_stream = isinstance(loader.dataset, IterableDataset)
        self._name = "sampler" if loader.batch_sampler is None else "batch_sampler"
        self._sampler = getattr(loader, self._name)
        self._chosen: Iterator[Any] | None = None  # the sampler's batches
        self._loading: deque[Any] = deque()  # those that the script has not got yet
        self._latest: Any = None
        self._cuts: dict[int, Cut] = {}  # of the latest batches, by their numbers
        self._is_complete = False
        self._start_s = -time.perf_counter()  # the time until its first batch, once that has come
        self._is_reordered = False
        self._given = 0
        self.steps = 0
        self._loads_again = False
        source.prefetched = loader.num_workers * (loader.prefetch_factor or 0)
        if draws_only_at_start(self._sampler):  # the length of another may be costly, or missing
            source.batches = len(self._sampler)
        self.inner = self._begin_loading()

    def _begin_loading(self) -> Any:
        """Create torch's DataLoader iterator, patched to load only this worker's samples."""
        loader = self.loader
        self._proxy.indices = self._indices
        self._proxy.sampler = self._sampler
        name = self._name
        stand_in: Any = self._proxy
        if self._is_stream:
            name = "collate_fn"
            stand_in = self._proxy.slicing_collate_fn(loader)
            self._proxy.set_part(self._batch_slice(0))
        own = vars(loader)[name]
        vars(loader)[name] = stand_in
        try:
            with self._common_random_state() if self._is_stream else nullcontext():
                return self._loaders.iterate(loader)
        finally:
            vars(loader)[name] = own

    def _common_random_state(self) -> AbstractContextManager[None]:
        if self._numbers is None and self._loaders.numbers is not None:
            self._numbers = self._loaders.numbers(self.began_at, self._number)
        return nullcontext() if self._numbers is None else self._numbers.as_global_generators()

    def mark_as_training(self) -> None:
        """Mark this iteration as feeding training, because an optimizer step has used its batch."""
        source = self.source
        steps = self._loaders.steps
        if self.steps and self.is_open:
            source.per_step = max(source.per_step, self.unused)
        source.first_step = source.first_step or self.unused
        self.steps += 1
        source.latest = self.cut
        if source.latest.whole == source.size:
            source.borne.add(source.latest.size)
        if not self.trains and steps is not None:
            self.trains = True
            self._loads_again = bool(self._loading) and self._start_s < RESTART_S
            source.modes.add(steps.mode if self._mode is None else self._mode)

    @property
    def cut(self) -> Cut:
        """The part that the script is working on. It may have fetched further ones."""
        ahead = 0 if self._is_complete else self.source.prefetched_batches
        return self._cuts.get(max(0, self._given - 1 - ahead), Cut())

    def _cut(self, number: int, count: int) -> slice:
        """Choose this worker's part of the batch with this `number`, which has `count` samples."""
        bounds = self._batch_slice(number)
        size = self.source.size
        own = bounds.to_indices(count)
        share = len(range(size)[bounds.to_indices(size)]) / size
        is_certain = not (self._is_stream and self.source.prefetched)
        is_usual = is_certain and number > 0 and count >= size
        self._cuts[number] = Cut(own.stop - own.start, count, share, is_usual)
        return own

    # the next batch

    def next(self) -> Any:
        """Return the next batch. Raises StopIteration after the last one."""
        steps = self._loaders.steps
        source = self.source
        if self.trains and self.unused > max(source.first_step, source.per_step):
            self.trains = False
            self.was_refused = self.steps == 1
        self.trains &= torch.is_grad_enabled()
        try:
            if not self.is_open or (self.trains and self._given and steps and steps.is_over):
                raise StopIteration
            batch = self._next_stream_batch() if self._is_stream else self._next_sampled_batch()
        except StopIteration:
            self.close(is_complete=True)
            raise
        if not self._given:
            self._loaders.first_batch_s = time.perf_counter()
            self._start_s += self._loaders.first_batch_s
        self._cuts.pop(self._given - REMEMBERED, None)
        self._given += 1
        self.unused += torch.is_grad_enabled()
        if self.trains and steps is not None:
            steps.on_batch()
        return batch

    def _batch_slice(self, number: int) -> BatchSlice:
        """Return this worker's part of the batch with this number."""
        steps = self._loaders.steps
        if steps is None or not self.trains:
            return self._loaders.undivided_slice(self.key)
        per_step = self.source.per_step or self.source.first_step
        return steps.bounds_of_batch(max(steps.step, self.began_at + number // per_step))

    def _next_sampled_batch(self) -> Any:
        if self._loads_again and self._batch_slice(self._given).share < 1:
            self.inner = None  # which ends its processes
            self.inner = self._begin_loading()
        self._loads_again = False
        batch = next(self.inner)
        self._loading.popleft()
        return batch

    def _indices(self) -> Iterator[Any]:
        """Yield this worker's sample indices for each remaining batch."""
        for number, batch in enumerate(
            chain([*self._loading], self._sample_batches()), self._given
        ):
            if _count_indices(batch) > 1:
                own = self._cut(number, len(batch))
                yield batch if own == slice(0, len(batch)) else batch[own]
            else:
                yield batch

    def _sample_batches(self) -> Iterator[Any]:
        """Yield the sampler's remaining index batches, drawn with the workers' shared seed."""
        end = object()
        draws_once = draws_only_at_start(self._sampler)
        while True:
            place = self._rank_for_reordering()
            may_draw = self._chosen is None or self._is_reordered or not draws_once
            with self._common_random_state() if may_draw else nullcontext():
                self._chosen = iter(self._sampler) if self._chosen is None else self._chosen
                if place is not None:
                    is_endless = not isinstance(self._sampler, Sized)
                    self._chosen = _reorder_for_worker(
                        self._chosen, self._latest, is_endless, *place
                    )
                batch = next(self._chosen, end)
            if batch is end:
                return
            if not self.source.size:
                self.source.has_groups = _count_indices(batch) > 1 and _repeats_every_sample(batch)
                self.source.size = max(1, _count_indices(batch))
            self._latest = batch
            self._loading.append(batch)
            yield batch

    def _rank_for_reordering(self) -> tuple[int, int] | None:
        """Return (rank, workers) once, when this worker has to reorder its batches; else None."""
        steps = self._loaders.steps
        if steps is None or not self.trains or self._is_reordered or steps.place[1] == 1:
            return None
        self._is_reordered = True
        return steps.place

    def _next_stream_batch(self) -> Any:
        if (place := self._rank_for_reordering()) is not None:
            self.inner = _rotate_batches(self.inner, DELAY * place[0])
        self.source.size = self.loader.batch_size or 1
        collated = self._given + self.source.prefetched
        self._proxy.set_part(self._batch_slice(collated))
        for number in range(collated if self._given else 0, collated + 1):
            self._cut(number, self.source.size)
        with self._common_random_state():
            return next(self.inner)

    def close(self, is_complete: bool) -> None:
        """Note that the script has read this pass to its end, or has left it."""
        if not self.is_open:
            return
        self.is_open = False
        self._is_complete = is_complete
        self.inner = None
        if self._proxy.indices == self._indices:
            self._proxy.indices = None
        self.is_abandoned = not is_complete and 0 < self.unused <= 2 and self._given <= 2
        is_used_up = not self.unused and not (is_complete and self.source.prefetched_batches)
        self.is_pending = self.trains and not is_used_up
        if self.trains and is_used_up:
            self._loaders.on_pass_end(is_complete)


class _LoaderIterator:
    """The script's iterator over a loader. It closes the pass when the script drops it."""

    def __init__(self, watched: LoaderPass) -> None:
        self._pass = watched

    def __iter__(self) -> _LoaderIterator:
        return self

    def __next__(self) -> Any:
        return self._pass.next()

    def __len__(self) -> int:
        return len(self._pass.inner)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pass.inner, name)

    def __del__(self) -> None:
        self._pass.close(is_complete=False)


class _SamplerProxy:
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


@dataclass
class _CollateBatchSlice:
    collate: Callable[[Any], Any]
    part: torch.Tensor

    def __call__(self, samples: list[Any]) -> Any:
        low, high, rounding, least, unit = self.part.tolist()
        bounds = BatchSlice(low, high, rounding, int(least), int(unit))
        return self.collate(samples[bounds.to_indices(len(samples))])


def _count_indices(batch: Any) -> int:
    """Return the number of indices in a sampler's `batch`; 1 if it is not a list of indices."""
    is_array = getattr(batch, "ndim", 0) == 1
    return len(batch) if isinstance(batch, list | range) or is_array else 1


def _repeats_every_sample(batch: Any) -> bool:
    return all(len([*run]) > 1 for _, run in groupby(map(repr, batch)))


def _reorder_for_worker(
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


def _rotate_batches(batches: Iterator[Any], count: int) -> Iterator[Any]:
    """Yield the first `count` batches last."""
    first = [*islice(batches, count)]
    yield from batches
    yield from first
