"""Find out which of a script's loaders it trains on, and give it only its part of their batches.

A pass over a loader *trains* once an optimizer has stepped after one of its batches. Until then its
batches are whole. A later pass trains from its start, if the model is in a mode in which an earlier
one began that trained, or if a framework says so. All other passes stay whole.

While a worker catches up, its script gets copies of one batch, and only the sampler goes on.
"""

import math
import time
from collections import deque
from collections.abc import Callable, Iterator, Sized
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from copy import copy, deepcopy
from dataclasses import dataclass, field
from itertools import chain
from operator import length_hint
from typing import Any, NamedTuple, Protocol
from weakref import WeakKeyDictionary

import torch
from torch.utils.data import (
    DataLoader,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
)

from decent.learning.fingerprint import (
    fingerprint,
    fingerprint_of_attributes,
    fingerprint_of_file_names,
)
from decent.user_scripts.fast_forward.past import Past
from decent.user_scripts.losses.tracker import LossTracker
from decent.user_scripts.random_numbers import (
    TORCH,
    RandomNumbers,
    RandomStream,
    SeedLoaderProcess,
    draws_only_at_start,
)
from decent.user_scripts.samplers import (
    SHUFFLING,
    Indices,
    SamplerProxy,
    count_indices,
    digest_of_indices,
    forward_state,
    reorder_for_worker,
    repeats_every_sample,
    width_of,
)
from decent.user_scripts.sums.passes import PassSums
from decent.worker.parts.slices import WHOLE, BatchSlice

REMEMBERED = 16
"""loaders that have trained, and parts of each pass"""
RESTART_S = 2.0
"""Loader processes that have started within this time start again, to drop their whole batches."""
MOST_SKIPPED = 4
"""After so many parts in a row without a loss, the script gets whole batches until it steps."""
WITHOUT_PROCESSES = {"num_workers": 0, "timeout": 0}
Start = Callable[[Any], Any]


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
    def repeats(self, step: int) -> bool: ...
    def on_skipped_batches(self, count: int) -> None: ...
    def before_pass(self) -> None: ...


class Cut(NamedTuple):
    """The `size` of a part, that of its `whole` batch, and its `share` of a full batch.

    It `is_usual` unless the batch is short, or the first of a pass. Neither are those that other
    processes cut from a stream, because a new size reaches them at an uncertain batch.
    """

    size: int = 1
    whole: int = 1
    share: float = 1.0
    is_usual: bool = True
    digest: int = 0
    """of the whole batch's indices, or of a stream's samples"""
    width: int = 1
    """the values in each sample of the part, after padding"""
    bounds: BatchSlice = WHOLE


@dataclass(eq=False)
class LoaderUsage:
    """The observed batch size and usage of a DataLoader, kept even if each epoch recreates it."""

    dataset: Any
    losses: LossTracker
    size: int = 0
    """the samples in its first batch"""
    batches: int = 0
    """in a pass; 0 if that is not known"""
    latest: Cut = field(default_factory=Cut)
    """of the latest step"""
    borne: set[int] = field(default_factory=set)
    """the sizes of the parts of full batches on which the script has made a step"""
    is_shuffled: bool = False
    """whether its latest pass has an order that the script cannot know, and so cannot rely on"""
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
    stand_in: tuple[Any, Cut] | None = None
    """a batch on which the script has made a step while it caught up"""
    sums: PassSums | None = None
    """None if the script's sums need no care, because its batches are never divided"""

    @property
    def whole_because(self) -> str:
        """Why the script's sums need whole batches; empty if they do not."""
        return self.sums.whole_because if self.sums else ""

    @property
    def prefetched_batches(self) -> int:
        """The number of batches that the script fetches ahead of the step that uses them."""
        return max(0, self.first_step - self.per_step) if self.per_step else 0


class LoaderTracker:
    """Tracks the script's iterations over DataLoaders, to find those that feed training.

    `on_pass_end(may_wait)` is called when the script has used all of a pass that trains, or has
    left it, and `before_batch` whenever it asks for a batch. `loss` is the value of `work.loss`.
    With `watches_sums`, the script's sums are completed.
    """

    def __init__(
        self,
        numbers: RandomNumbers,
        loss: str,
        before_batch: Callable[[], None],
        on_pass_end: Callable[[bool], None],
        watches_sums: bool = False,
        past: Past | None = None,
    ) -> None:
        self.past = past or Past()
        self.numbers = numbers
        self.before_batch = before_batch
        self.on_pass_end = on_pass_end
        self.steps: TrainingPosition | None = None
        """None while no training has begun"""
        self.backward_calls = 0
        """of the script so far"""
        self.fetches = 0
        """its requests for a batch so far"""
        self.training: list[LoaderUsage] = []
        """those on which the latest step with a new batch has trained"""
        self.first_batch_s: float | None = None
        """when the pass that began last had loaded its first batch"""
        self.begun = 0
        """the number of passes so far"""
        self.first_trained: int | None = None
        """the number of the first pass that has trained"""
        self.tried: dict[int, int] = {}
        """for each batch size before the first step, the number of its latest pass"""
        self.fitting: tuple[int, BatchSlice] | None = None
        """if whole batches do not fit in memory: that number, and the slice that does"""
        self.unsummed: LoaderPass | None = None
        """the pass of the batch whose sums have yet to be completed"""
        self.first_batches = set[int]()
        """the digests with which passes have begun"""
        self.first_numbers: dict[int, RandomStream | None] = {}
        """those of the first passes' samplers, by the state of torch's generator before them"""
        self.is_fetching_for_step = False
        """true while a framework fetches the batches of its next step"""
        self._loss = loss
        self._watches_sums = watches_sums
        self._calls_before_pass = 0  # the `backward_calls` when the latest pass began
        self._starting = set[int]()  # the ids of loaders whose iterator is being created
        self._fitted = set[object]()  # the kinds of loaders that get this slice
        self._passes: list[LoaderPass] = []  # that are open, or have ended since the latest step
        self._sources: dict[tuple[object, ...], LoaderUsage] = {}
        self._doubtful: list[LoaderPass] = []  # which the next step has to confirm
        self._proxies = WeakKeyDictionary[Any, SamplerProxy]()

    @property
    def step(self) -> int:
        return self.steps.step if self.steps else 0

    def iterate(self, start: Start, loader: DataLoader[Any]) -> Any:
        """Return the script's iterator over `loader`. `start(loader)` creates that of torch."""
        if id(loader) in self._starting:
            return start(loader)
        if torch.is_grad_enabled() or loader.persistent_workers:
            return _LoaderIterator(self, self.begin_pass(start, loader))
        with self.starting(loader):
            return start(loader)

    @contextmanager
    def starting(self, loader: DataLoader[Any]) -> Iterator[None]:
        """Let the block create an iterator of torch, which draws a common random number."""
        self._starting.add(id(loader))
        try:
            with self.numbers.in_common():
                yield
        finally:
            self._starting.discard(id(loader))

    def begin_pass(self, start: Start, loader: DataLoader[Any]) -> LoaderPass:
        """Start an observed iteration over `loader`."""
        sampler = getattr(loader.batch_sampler, "sampler", loader.sampler)
        # A script may build its data anew for each epoch. Data for tests are rarely shuffled.
        is_shuffled = isinstance(sampler, RandomSampler) and isinstance(loader.dataset, Sized)
        data = fingerprint(loader.dataset) if is_shuffled else id(loader.dataset)
        key = data, type(sampler), getattr(loader.batch_sampler, "batch_size", None)
        source = self._sources.get(key) or LoaderUsage(loader.dataset, LossTracker(self._loss))
        if self._watches_sums and source.sums is None:
            source.sums = PassSums(self.past, in_order=type(sampler) is SequentialSampler)
        proxy = self._proxies.setdefault(loader, SamplerProxy())
        self._passes = [each for each in self._passes if each.is_open or each.is_pending]
        self.begun += 1
        self._calls_before_pass = self.backward_calls
        if self.fitting and self.first_trained is None and self.begun >= self.fitting[0]:
            self._fitted.add(key[1:])
        began = LoaderPass(self, start, loader, key, source, proxy, len(self._passes))
        self._passes.append(began)
        return began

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

    @property
    def current(self) -> LoaderPass | None:
        """The pass of the batch that the script works on, if there is any."""
        passes = self.in_use or [each for each in self._passes if each.fetched_at]
        return max(passes, key=lambda each: each.fetched_at, default=None)

    def size_of_first_pass(self) -> tuple[int, int]:
        """Return the steps and the samples in the pass of the first step; 0 if they are unknown."""
        current = self.current
        if current is None:
            return 0, 0
        batches = length_hint(current.loader)
        per_step = max(1, min(current.unused, self.backward_calls - self._calls_before_pass))
        return math.ceil(batches / per_step), batches * current.source.size

    @property
    def last_step_of_pass(self) -> int:
        """The step at which the open pass that trains will end; 0 if that is not known."""
        ends = [
            each.began_at + each.source.batches // each.source.per_step
            for each in self._passes
            if each.trains and each.source.batches and each.source.per_step
        ]
        return min(ends, default=0)

    @property
    def is_in_pass(self) -> bool:
        """True while the script is iterating over a training loader."""
        return any(each.trains and (each.is_open or each.is_pending) for each in self._passes)

    @property
    def has_begun_pass(self) -> bool:
        """True if the script has fetched a batch, but not stepped yet in any open iteration."""
        opened = [each for each in self._passes if each.is_open]
        return any(each.unused for each in opened) and not any(each.steps for each in opened)

    def complete_sums(self) -> None:
        """Complete the script's sums, because it has finished its work on the latest batch."""
        latest = self.unsummed
        self.unsummed = None
        if latest is not None and (sums := latest.source.sums):
            cut = latest.cut
            sums.after_batch(cut.size, cut.whole, cut.width)
            if sums.needs_other_size and cut.size < cut.whole:
                latest.ask_for_other_size()

    def trains_on(self, loader: Any) -> bool:
        """Return whether the latest iteration over `loader` is used for training."""
        return next((each.trains for each in self._passes[::-1] if each.loader is loader), False)

    def is_for_tests(self, loader: DataLoader[Any]) -> bool:
        """Return whether a pass over `loader` begins a test that reads its data in order."""
        is_plain = type(loader) is DataLoader and not loader.persistent_workers
        sampler = getattr(loader.batch_sampler, "sampler", None)
        if not is_plain or type(sampler) is not SequentialSampler or id(loader) in self._starting:
            return False
        trains = any(each.dataset is loader.dataset for each in self._sources.values())
        may_train = torch.is_grad_enabled() and (self.steps is None or any(self.steps.mode))
        return not (trains or may_train)

    @property
    def awaits_training(self) -> bool:
        """True while no loader is known to train."""
        return not self._sources

    def begin_next_passes_whole(self) -> None:
        """Treat every loader as new from its next pass on, because another loss may follow."""
        self._sources.clear()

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
        ended = [each for each in self._passes if each.is_pending]
        for each in ended:
            if each.source not in [other.source for other in used]:  # it was fetched in advance
                each.source.latest = each.cut
        self._passes = [each for each in self._passes if each.is_open]
        for each in self._passes:
            each.unused = 0
        return bool(ended)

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
        start: Start,
        loader: Any,
        key: tuple[object, ...],
        source: LoaderUsage,
        proxy: SamplerProxy,
        number: int,
    ) -> None:
        steps = loaders.steps
        self.key = key
        self.source = source
        self.ordinal = loaders.begun
        self._mode = steps.mode if steps else None
        is_announced = loaders.is_fetching_for_step and bool(source.modes)
        self.trains = (is_announced or self._mode in source.modes) and torch.is_grad_enabled()
        self._state = TORCH.digest(TORCH.get_state())
        self._is_reseeded = self._state in loaders.first_numbers and loader.generator is None
        if steps is not None and self.trains:
            steps.before_pass()
        self.began_at = loaders.step
        self.unused = 0
        """batches since the latest step"""
        self.is_open = True
        self.is_pending = False
        """whether it has ended, and the script has yet to use its last batch"""
        self.is_abandoned = False
        """whether the script has left it after its first batch"""
        self.was_refused = False
        """whether no step has followed the first parts that it gave"""
        self.first_digest = 0
        """of its first batch"""
        self.fetched_at = 0
        self.calls_before = 0
        """the tracker's `fetches` and `backward_calls` at its latest batch"""
        self._skipped = 0  # batches without a backward pass, since the latest step
        self._other_size_at = -1  # see `ask_for_other_size`
        self._has_state = hasattr(loader, "state_dict")  # which has to follow its sampler
        self._start = start
        self._loaders = loaders
        self.loader = loader
        self._proxy = proxy
        self._number = number
        self._numbers: RandomStream | None = None
        self._is_stream = isinstance(loader.dataset, IterableDataset)
        self._name = "sampler" if loader.batch_sampler is None else "batch_sampler"
        self._sampler = getattr(loader, self._name)
        self._chosen: Iterator[Any] = iter(())  # the sampler's batches
        self._loading: deque[Any] = deque()  # those that the script has not got yet
        self._latest: Any = None
        self._cuts: dict[int, Cut] = {}  # of the latest batches, by their numbers
        self._is_complete = False
        self._start_s = -time.perf_counter()  # the time until its first batch, once that has come
        self._is_reordered = False
        self._given = 0
        self.steps = 0
        self._loads_again = False
        self._has_skipped = False  # batches that torch's iterator would give next
        self._stand_in: tuple[Any, Cut] | None = None  # until the script has made a step on it
        source.prefetched = loader.num_workers * (loader.prefetch_factor or 0)
        if draws_only_at_start(self._sampler):  # the length of another may be costly, or missing
            source.batches = len(self._sampler)
        needs_no_processes = self._may_skip and source.stand_in and not loader.persistent_workers
        self.inner = self._begin_loading(WITHOUT_PROCESSES if needs_no_processes else {})

    def _begin_loading(self, settings: dict[str, Any]) -> Any:
        """Create torch's iterator with other `settings`, to load only this worker's samples."""
        loader = self.loader
        self._proxy.indices = self._indices
        self._proxy.sampler = self._sampler
        forward_state(self._proxy, self._sampler)
        stand_ins: dict[str, Any] = {self._name: self._proxy}
        me = self._loaders.numbers.me
        may_train = self.trains or self._loaders.awaits_training or any(self._mode or ())
        if self._is_stream:  # its random numbers may choose the samples, so they stay common
            stand_ins = {"collate_fn": self._proxy.slicing_collate_fn(loader)}
            self._proxy.set_part(self._batch_slice(0))
        elif me and may_train and torch.is_grad_enabled():
            stand_ins["worker_init_fn"] = SeedLoaderProcess(me, loader.worker_init_fn)
        stand_ins |= {name: each for name, each in settings.items() if name in vars(loader)}
        own = {name: vars(loader)[name] for name in stand_ins}
        vars(loader).update(stand_ins)
        numbers = self._common_random_state() if self._is_stream else nullcontext()
        try:
            with self._loaders.starting(loader), numbers:
                return self._start(loader)
        finally:
            vars(loader).update(own)

    def _common_random_state(self) -> AbstractContextManager[None]:
        numbers = self._loaders.numbers
        first = self._loaders.first_numbers
        if self._numbers is None and self._is_reseeded:  # the script wants an earlier order again
            self._numbers = copy(first[self._state])
        elif self._numbers is None:
            self._numbers = numbers.for_sampler(self.began_at, self._number, self._is_stream)
            if len(first) < REMEMBERED and self.loader.generator is None:
                first.setdefault(self._state, copy(self._numbers))
        if self._numbers is None:
            return numbers.in_common() if self._is_reseeded else nullcontext()
        return numbers.sampling(self._numbers)

    def mark_as_training(self) -> None:
        """Mark this iteration as feeding training, because an optimizer step has used its batch."""
        source = self.source
        steps = self._loaders.steps
        self._count_skipped_batches()
        if self.steps and self.is_open:
            source.per_step = max(source.per_step, self.unused)
        source.first_step = source.first_step or self.unused
        self.steps += 1
        source.latest = self.cut
        source.stand_in = source.stand_in or self._stand_in
        if source.latest.whole == source.size:
            source.borne.add(source.latest.size)
        if not self.trains and steps is not None:
            self.trains = True
            self._loads_again = bool(self._loading) and self._start_s < RESTART_S
            self._loads_again &= not self._has_state
            source.modes.add(steps.mode if self._mode is None else self._mode)

    def _count_skipped_batches(self) -> None:
        """Count batches that the script has left out as steps, which they are at other workers."""
        if self._skipped and self._loaders.steps is not None:
            self.unused -= self._skipped
            self._loaders.steps.on_skipped_batches(self._skipped)
            if self.cut.size < self.cut.whole == self.source.size:
                self.source.losses.on_skipped_parts(self._skipped)
        self._skipped = 0

    def digest_of_data(self) -> int:
        """Return a digest of the samples that this pass may load."""
        dataset = self.source.dataset
        if self._is_stream or not isinstance(dataset, Sized):
            return fingerprint_of_file_names(dataset)
        sampler = getattr(self._sampler, "sampler", self._sampler)
        chosen = sampler.indices if isinstance(sampler, SubsetRandomSampler) else ()
        digests = fingerprint(dataset), fingerprint_of_attributes(dataset)
        return (sum(digests) + fingerprint(sorted(map(int, chosen)))) % 2**48

    def ask_for_other_size(self) -> None:
        """Make the next batch that is loaded whole, or a smaller part if memory is lacking."""
        self._other_size_at = self._given + self.source.prefetched

    @property
    def cut(self) -> Cut:
        """The part that the script is working on. It may have fetched further ones."""
        ahead = 0 if self._is_complete else self.source.prefetched_batches
        return self._cuts.get(max(0, self._given - 1 - ahead), Cut())

    @property
    def is_cut_known(self) -> bool:
        """False in the second step, if the script may be fetching its batches in advance."""
        return bool(self.source.per_step) or self.source.first_step < 2 or self.steps != 1

    def _cut(self, number: int, count: int, digest: int = 0) -> slice:
        """Choose this worker's part of the batch with this `number`, which has `count` samples."""
        bounds = self._batch_slice(number)
        size = self.source.size
        own = bounds.to_indices(count)
        share = len(range(size)[bounds.to_indices(size)]) / size
        is_certain = not (self._is_stream and self.source.prefetched)
        is_usual = is_certain and number > 0 and count >= size
        self._cuts[number] = Cut(
            own.stop - own.start, count, share, is_usual, digest, bounds=bounds
        )
        return own

    # the next batch

    def next(self) -> Any:
        """Return the next batch. Raises StopIteration after the last one."""
        loaders = self._loaders
        loaders.before_batch()
        latest = loaders.unsummed
        if latest is self or (latest and latest.is_open and self.trains):
            loaders.complete_sums()
        steps = loaders.steps
        source = self.source
        if source.sums and not self.fetched_at and torch.is_grad_enabled():
            source.sums.begin_pass()
        if self.unused and source.first_step == 1 and self.calls_before == loaders.backward_calls:
            self._skipped += 1
        loaders.fetches += 1
        self.fetched_at = loaders.fetches
        self.calls_before = loaders.backward_calls
        bears_parts = not source.borne <= {source.size}
        excused = min(self._skipped, MOST_SKIPPED) if self.steps and bears_parts else 0
        if self.trains and self.unused - excused > max(source.first_step, source.per_step):
            self.trains = False
            self.was_refused = self.steps == 1 and not bears_parts
        self.trains &= torch.is_grad_enabled()
        if self.trains and self.is_open:
            loaders.numbers.enter_pass(loaders.step)
        try:
            if not self.is_open or (self.trains and self._given and steps and steps.is_over):
                raise StopIteration
            batch = self._next_stream_batch() if self._is_stream else self._next_sampled_batch()
        except StopIteration:
            self.close(is_complete=True)
            raise
        if not self._given:
            self.first_digest = self._cuts.get(0, Cut()).digest
            self._loaders.first_batch_s = time.perf_counter()
            self._start_s += self._loaders.first_batch_s
            if steps is None:
                loaders.tried[source.size] = self.ordinal
        if cut := self._cuts.get(self._given):
            self._cuts[self._given] = cut._replace(width=width_of(batch, cut.size) or 1)
        self._cuts.pop(self._given - REMEMBERED, None)
        self._given += 1
        if self.trains:
            loaders.unsummed = self
            loaders.past.is_on_batch = True
        self.unused += torch.is_grad_enabled()
        return batch

    def _batch_slice(self, number: int) -> BatchSlice:
        """Return this worker's part of the batch with this number."""
        steps = self._loaders.steps
        if steps is None or not self.trains or self.source.whole_because:
            return self._loaders.undivided_slice(self.key)
        bounds = steps.bounds_of_batch(self._step_of_batch(number))
        if number != self._other_size_at:
            return bounds
        return bounds.shrunk(self.source.size) if self._loaders.fitting else WHOLE

    def _step_of_batch(self, number: int) -> int:
        per_step = self.source.per_step or self.source.first_step
        return max(self._loaders.step, self.began_at + number // per_step)

    @property
    def _may_skip(self) -> bool:
        """True if the next batch is for a step that has no effect, and need not be loaded."""
        steps = self._loaders.steps
        if steps is None or not self.trains or self._has_state or self._is_stream:
            return False
        is_plain = isinstance(self.loader, DataLoader)
        return is_plain and steps.repeats(self._step_of_batch(self._given))

    def _skip_batch(self, batch: Any, cut: Cut) -> Any:
        """Advance the sampler, and return a copy of `batch`, which the script may change."""
        if not self._loading:
            next(self._sample_batches())
        self._loading.popleft()
        self._cuts[self._given] = cut
        self._has_skipped = True
        return deepcopy(batch)

    def _next_sampled_batch(self) -> Any:
        may_skip = self._may_skip
        if may_skip and self.source.stand_in:
            return self._skip_batch(*self.source.stand_in)
        if self._has_skipped or (self._loads_again and self._batch_slice(self._given).share < 1):
            self.inner = None  # which ends its processes
            with self._loaders.numbers.in_common():  # alone, the generator gives a seed only once
                generator = (self.loader.generator or torch.default_generator).clone_state()
            self.inner = self._begin_loading({"generator": generator})
        self._loads_again = self._has_skipped = False
        batch = next(self.inner)
        cut = self._cuts.get(self._given, Cut())
        if may_skip and (cut.whole == 1 or cut.bounds == self._batch_slice(self._given)):
            with suppress(TypeError, RuntimeError):  # it cannot be copied
                self._stand_in = deepcopy(batch), cut
        self._loading.popleft()
        while len(self._loading) > self.source.prefetched:  # a restored loader has left them out
            self._loading.popleft()
            self._given += 1
            self.began_at -= 1
        return batch

    def _indices(self) -> Iterator[Any]:
        """Return what torch takes for the iterator over its sampler."""
        if self._latest is None:  # otherwise, the loader's processes start again
            with self._common_random_state():
                self._chosen = iter(self._sampler)
        return Indices(self._own_indices(), self._chosen)

    def _own_indices(self) -> Iterator[Any]:
        """Yield this worker's sample indices for each remaining batch."""
        for number, batch in enumerate(
            chain([*self._loading], self._sample_batches()), self._given
        ):
            digest = digest_of_indices(batch)
            if count_indices(batch) > 1:
                own = self._cut(number, len(batch), digest)
                yield batch if own == slice(0, len(batch)) else batch[own]
            else:
                self._cuts[number] = Cut(digest=digest)
                yield batch

    def _sample_batches(self) -> Iterator[Any]:
        """Yield the sampler's remaining index batches, drawn with the workers' shared seed."""
        end = object()
        draws_once = draws_only_at_start(self._sampler)
        while True:
            place = self._rank_for_reordering()
            may_draw = self._latest is None or self._is_reordered or not draws_once
            with self._common_random_state() if may_draw else nullcontext():
                if place is not None:
                    self._chosen = reorder_for_worker(self._chosen, *place)
                batch = next(self._chosen, end)
            if batch is end:
                return
            if not self.source.size:
                self.source.has_groups = count_indices(batch) > 1 and repeats_every_sample(batch)
                self.source.size = max(1, count_indices(batch))
            if self._latest is None:
                self._note_order(digest_of_indices(batch))
            self._latest = batch
            self._loading.append(batch)
            yield batch

    def _note_order(self, first_batch: int) -> None:
        sampler = getattr(self._sampler, "sampler", self._sampler)
        is_new = first_batch not in self._loaders.first_batches
        shuffles = isinstance(sampler, SHUFFLING) and getattr(sampler, "shuffle", True)
        self.source.is_shuffled = shuffles and is_new
        self._loaders.first_batches.add(first_batch)

    def _rank_for_reordering(self) -> tuple[int, int] | None:
        """Return (rank, workers) once, when this worker may reorder its batches; else None."""
        steps = self._loaders.steps
        if steps is None or not self.trains or self._is_reordered or steps.place[1] == 1:
            return None
        if self._latest is None or self._has_state or not self.source.is_shuffled:
            return None
        self._is_reordered = True
        return steps.place

    def _next_stream_batch(self) -> Any:
        self.source.size = self.loader.batch_size or 1
        collated = self._given + self.source.prefetched
        self._proxy.set_part(self._batch_slice(collated))
        for number in range(collated if self._given else 0, collated + 1):
            self._cut(number, self.source.size)
        with self._common_random_state():
            batch, digest = next(self.inner)
        self._cuts[self._given] = self._cuts.get(self._given, Cut())._replace(digest=digest)
        return batch

    def close(self, is_complete: bool) -> None:
        """Note that the script has read this pass to its end, or has left it."""
        if not self.is_open:
            return
        self.is_open = False
        self._is_complete = is_complete
        if not (self._has_state or self.loader.persistent_workers):
            self.inner = None
        if self.steps and is_complete:
            self._count_skipped_batches()
        if self._proxy.indices == self._indices:
            self._proxy.indices = None
        self.is_abandoned = not is_complete and 0 < self.unused <= 2 and self._given <= 2
        is_used_up = not self.unused and not (is_complete and self.source.prefetched_batches)
        self.is_pending = self.trains and not is_used_up
        if self.trains and is_used_up:
            self._loaders.on_pass_end(is_complete)


class _LoaderIterator:
    """The script's iterator over a loader. It closes the pass when the script drops it."""

    def __init__(self, loaders: LoaderTracker, watched: LoaderPass) -> None:
        self._loaders = loaders
        self._pass = watched

    def __iter__(self) -> _LoaderIterator:
        return self

    def __next__(self) -> Any:
        return self._pass.next()

    def __len__(self) -> int:
        return len(self._pass.inner)

    def _reset(self, loader: Any) -> None:
        """Begin another pass with the same processes. A loader that keeps its iterator calls it."""
        inner = self._pass.inner

        def start(loader: Any) -> Any:
            inner._reset(loader)
            return inner

        self._pass.close(is_complete=False)
        self._pass = self._loaders.begin_pass(start, loader)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pass.inner, name)

    def __del__(self) -> None:
        self._pass.close(is_complete=False)
