"""Find out which of a script's loaders it trains on, and give it only its part of their batches.

A pass over a loader *trains* once an optimizer has stepped after one of its batches. Until then its
batches are whole. A later pass trains from its start, if the model is in a mode in which an earlier
one began that trained, or if a framework says so. All other passes stay whole.

While a worker fast-forwards, its script gets copies of one batch, and only the sampler goes on.
"""

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from copy import deepcopy
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import chain
from operator import length_hint
from typing import Any, Protocol
from weakref import WeakKeyDictionary

import torch
from torch.utils.data import (
    DataLoader,
    SequentialSampler,
)

from decent.user_scripts.fast_forward.past import Past
from decent.user_scripts.loaders.order import END, EarlierOrders, OrderStage, SampleOrder
from decent.user_scripts.loaders.samplers import (
    WITHOUT_PROCESSES,
    Indices,
    SamplerProxy,
    count_indices,
    digest_of_indices,
    forward_state,
    with_settings,
)
from decent.user_scripts.loaders.usage import Cut, LoaderKey, LoaderUsage, PassCuts, TrainedLoaders
from decent.user_scripts.random_numbers import (
    RandomNumbers,
    SeedLoaderProcess,
)
from decent.worker.parts.bounds import WHOLE, PartBounds

RESTART_S = 2.0
"""Loader processes that have started within this time start again, to drop their whole batches."""
MOST_SKIPPED = 4
"""After so many parts in a row without a loss, the script gets whole batches until it steps."""
Start = Callable[[Any], Any]


class TrainingPosition(Protocol):
    """What the loaders ask of a training: its step, and this worker's part of each batch."""

    @property
    def step(self) -> int: ...
    @property
    def mode(self) -> tuple[bool, ...]: ...
    @property
    def is_over(self) -> bool: ...
    @property
    def place(self) -> tuple[int, int]: ...
    def bounds_of_batch(self, step: int) -> PartBounds: ...
    def repeats(self, step: int) -> bool: ...
    def on_skipped_batches(self, count: int) -> None: ...
    def before_pass(self) -> None: ...


@dataclass
class TrainingStart:
    """What the passes up to a script's first step have shown."""

    first_batch_s: float | None = None
    """when the pass that began last had loaded its first batch"""
    first_trained: int | None = None
    """the number of the first pass that has trained"""
    tried: dict[int, int] = field(default_factory=dict)
    """for each batch size before the first step, the number of its latest pass"""
    fitted: set[object] = field(default_factory=set)
    """the kinds of loaders that get the part of `LoaderTracker.fitting`"""


class PassStage(Enum):
    """Whether a pass is open, or the script has read it to its end, or has left it."""

    OPEN = auto()
    COMPLETE = auto()
    LEFT = auto()
    LEFT_AT_ONCE = auto()


class Reload(Enum):
    """Whether torch's iterator has to begin again before the next batch."""

    NO = auto()
    IF_DIVIDED = auto()  # its processes have loaded whole batches in advance
    NEEDED = auto()  # the batches that it would give next were skipped


@dataclass
class Loading:
    """The `iterator` of torch that loads a pass, and what is needed to create it again."""

    start: Start
    proxy: SamplerProxy
    start_s: float
    """the time until its first batch, once that has come"""
    iterator: Any = None
    reload: Reload = Reload.NO
    stand_in: tuple[Any, Cut] | None = None
    """becomes that of the `LoaderUsage` when the script has made a step on it"""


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
        self.begun = 0
        """the number of passes so far"""
        self.beginning = TrainingStart()
        self.fitting: tuple[int, PartBounds] | None = None
        """if whole batches lack memory: the first pass that trains, and a part that fits"""
        self.unsummed: LoaderPass | None = None
        """the pass of the batch whose sums have yet to be completed"""
        self.trained = TrainedLoaders(loss, watches_sums, self.past)
        self.orders = EarlierOrders()
        self.is_fetching_for_step = False
        """true while a framework fetches the batches of its next step"""
        self._calls_before_pass = 0  # the `backward_calls` when the latest pass began
        self._starting = set[int]()  # the ids of loaders whose iterator is being created
        self._passes: list[LoaderPass] = []  # that are open, or have ended since the latest step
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
        key, source = self.trained.find(loader)
        proxy = self._proxies.setdefault(loader, SamplerProxy())
        self._passes = [each for each in self._passes if each.is_open or each.is_pending]
        self.begun += 1
        self._calls_before_pass = self.backward_calls
        if self.fitting and self.beginning.first_trained is None and self.begun >= self.fitting[0]:
            self.beginning.fitted.add(key[1:])
        began = LoaderPass(self, start, loader, key, source, proxy, len(self._passes))
        self._passes.append(began)
        return began

    def undivided_part(self, key: LoaderKey) -> PartBounds:
        """Return the part of a batch that is not divided: all of it, unless memory is lacking."""
        may_train = self.steps is None or any(self.steps.mode) or key in self.trained.by_key
        is_fitted = key[1:] in self.beginning.fitted and may_train and torch.is_grad_enabled()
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
        trains = any(each.dataset is loader.dataset for each in self.trained.by_key.values())
        may_train = torch.is_grad_enabled() and (self.steps is None or any(self.steps.mode))
        return not (trains or may_train)

    def begin_next_passes_whole(self) -> None:
        """Treat every loader as new from its next pass on, because another loss may follow."""
        self.trained.by_key.clear()

    def forget_training_loaders(self) -> None:
        """Forget which loaders feed training, before the script starts another training."""
        self.trained.by_key.clear()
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
        if not used and self._passes and self._passes[-1].stage is PassStage.LEFT_AT_ONCE:
            self._doubtful = self._passes[-1:]  # as from next(iter(loader))
            used = [each for each in self._doubtful if each.key in doubted]
        if used and self.beginning.first_trained is None:
            self.beginning.first_trained = used[0].ordinal
        for each in used:
            each.mark_as_training()
        self.trained.remember((each.key, each.source) for each in used)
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
    """One iteration over a DataLoader, which yields this worker's part of each training batch.

    `number` counts the other iterations that were open when it began.
    """

    def __init__(
        self,
        loaders: LoaderTracker,
        start: Start,
        loader: Any,
        key: LoaderKey,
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
        self.order = SampleOrder(loader, loaders.numbers, loaders.orders, number)
        if steps is not None and self.trains:
            steps.before_pass()
        self.began_at = loaders.step
        self.unused = 0
        """batches since the latest step"""
        self.steps = 0
        self.stage = PassStage.OPEN
        self.is_pending = False
        """whether it has ended, and the script has yet to use its last batch"""
        self.was_refused = False
        """whether no step has followed the first parts that it gave"""
        self.fetched_at = 0
        self.calls_before = 0
        """the tracker's `fetches` and `backward_calls` at its latest batch"""
        self.loader = loader
        self.cuts = PassCuts()
        self.loading = Loading(start, proxy, start_s=-time.perf_counter())
        self._skipped = 0  # batches without a backward pass, since the latest step
        self._has_state = hasattr(loader, "state_dict")  # which has to follow its sampler
        self._loaders = loaders
        source.prefetched = loader.num_workers * (loader.prefetch_factor or 0)
        if self.order.draws_once:  # the length of another sampler may be costly, or missing
            source.batches = len(self.order.sampler)
        needs_no_processes = self._may_skip and source.stand_in and not loader.persistent_workers
        self._begin_loading(WITHOUT_PROCESSES if needs_no_processes else {})

    @property
    def is_open(self) -> bool:
        return self.stage is PassStage.OPEN

    def _begin_loading(self, settings: dict[str, Any]) -> None:
        """Create torch's iterator with other `settings`, to load only this worker's samples."""
        loader = self.loader
        order = self.order
        proxy = self.loading.proxy
        proxy.indices = self._indices
        proxy.sampler = order.sampler
        forward_state(proxy, order.sampler)
        stand_ins: dict[str, Any] = {order.name: proxy}
        me = self._loaders.numbers.me
        may_train = self.trains or not self._loaders.trained.by_key or any(self._mode or ())
        if order.is_stream:  # its random numbers may choose the samples, so they stay common
            stand_ins = {"collate_fn": proxy.collating_part(loader)}
            proxy.set_part(self._part_of_batch(0))
        elif me and may_train and torch.is_grad_enabled():
            stand_ins["worker_init_fn"] = SeedLoaderProcess(me, loader.worker_init_fn)
        stand_ins |= {name: each for name, each in settings.items() if name in vars(loader)}
        with with_settings(loader, stand_ins):
            numbers = order.common_numbers(self.began_at) if order.is_stream else nullcontext()
            with self._loaders.starting(loader), numbers:
                self.loading.iterator = self.loading.start(loader)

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
        source.stand_in = source.stand_in or self.loading.stand_in
        if source.latest.whole == source.size:
            source.borne.add(source.latest.size)
        if not self.trains and steps is not None:
            self.trains = True
            loading = self.loading
            is_cheap = loading.start_s < RESTART_S and not self._has_state
            if loading.reload is not Reload.NEEDED:
                loading.reload = Reload.IF_DIVIDED if self.order.drawn and is_cheap else Reload.NO
            source.modes.add(steps.mode if self._mode is None else self._mode)

    def _count_skipped_batches(self) -> None:
        """Count batches that the script has left out as steps, which they are at other workers."""
        if self._skipped and self._loaders.steps is not None:
            self.unused -= self._skipped
            self._loaders.steps.on_skipped_batches(self._skipped)
            if self.cut.size < self.cut.whole == self.source.size:
                self.source.losses.on_skipped_parts(self._skipped)
        self._skipped = 0

    def ask_for_other_size(self) -> None:
        """Make the next batch that is loaded whole, or a smaller part if memory is lacking."""
        self.cuts.other_size_at = self.cuts.given + self.source.prefetched

    @property
    def cut(self) -> Cut:
        """The part that the script is working on. It may have fetched further ones."""
        ahead = 0 if self.stage is PassStage.COMPLETE else self.source.prefetched_batches
        return self.cuts.of(max(0, self.cuts.given - 1 - ahead))

    @property
    def is_cut_known(self) -> bool:
        """False in the second step, if the script may be fetching its batches in advance."""
        return bool(self.source.per_step) or self.source.first_step < 2 or self.steps != 1

    def _cut(self, number: int, count: int, digest: int = 0) -> slice:
        """Choose this worker's part of the batch with this `number`, which has `count` samples."""
        bounds = self._part_of_batch(number)
        size = self.source.size
        own = bounds.to_indices(count)
        share = len(range(size)[bounds.to_indices(size)]) / size
        is_certain = not (self.order.is_stream and self.source.prefetched)
        is_usual = is_certain and number > 0 and count >= size
        cut = Cut(own.stop - own.start, count, share, is_usual, digest, bounds=bounds)
        self.cuts.by_number[number] = cut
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
            if not self.is_open or (self.trains and self.cuts.given and steps and steps.is_over):
                raise StopIteration
            batch = self._next_of_stream() if self.order.is_stream else self._next_of_sampler()
        except StopIteration:
            self.close(is_complete=True)
            raise
        if not self.cuts.given:
            loaders.beginning.first_batch_s = time.perf_counter()
            self.loading.start_s += loaders.beginning.first_batch_s
            if steps is None:
                loaders.beginning.tried[source.size] = self.ordinal
        self.cuts.on_given(batch)
        if self.trains:
            loaders.unsummed = self
            loaders.past.is_on_batch = True
        self.unused += torch.is_grad_enabled()
        return batch

    def _part_of_batch(self, number: int) -> PartBounds:
        """Return this worker's part of the batch with this number."""
        steps = self._loaders.steps
        if steps is None or not self.trains or self.source.whole_because:
            return self._loaders.undivided_part(self.key)
        bounds = steps.bounds_of_batch(self._step_of_batch(number))
        if number != self.cuts.other_size_at:
            return bounds
        return bounds.shrunk(self.source.size) if self._loaders.fitting else WHOLE

    def _step_of_batch(self, number: int) -> int:
        per_step = self.source.per_step or self.source.first_step
        return max(self._loaders.step, self.began_at + number // per_step)

    @property
    def _may_skip(self) -> bool:
        """True if the next batch is for a step that has no effect, and need not be loaded."""
        steps = self._loaders.steps
        if steps is None or not self.trains or self._has_state or self.order.is_stream:
            return False
        is_plain = isinstance(self.loader, DataLoader)
        return is_plain and steps.repeats(self._step_of_batch(self.cuts.given))

    def _skip_batch(self, batch: Any, cut: Cut) -> Any:
        """Advance the sampler, and return a copy of `batch`, which the script may change."""
        if not self.order.drawn:
            next(self._sample_batches())
        self.order.drawn.popleft()
        self.cuts.by_number[self.cuts.given] = cut
        self.loading.reload = Reload.NEEDED
        return deepcopy(batch)

    def _next_of_sampler(self) -> Any:
        may_skip = self._may_skip
        if may_skip and self.source.stand_in:
            return self._skip_batch(*self.source.stand_in)
        loading = self.loading
        if loading.reload is Reload.NEEDED or (
            loading.reload is Reload.IF_DIVIDED and self._part_of_batch(self.cuts.given).share < 1
        ):
            loading.iterator = None  # which ends its processes
            with self._loaders.numbers.in_common():  # alone, the generator gives a seed only once
                generator = (self.loader.generator or torch.default_generator).clone_state()
            self._begin_loading({"generator": generator})
        loading.reload = Reload.NO
        batch = next(loading.iterator)
        cut = self.cuts.of(self.cuts.given)
        if may_skip and (cut.whole == 1 or cut.bounds == self._part_of_batch(self.cuts.given)):
            with suppress(TypeError, RuntimeError):  # it cannot be copied
                loading.stand_in = deepcopy(batch), cut
        drawn = self.order.drawn
        drawn.popleft()
        while len(drawn) > self.source.prefetched:  # a restored loader has left them out
            drawn.popleft()
            self.cuts.given += 1
            self.began_at -= 1
        return batch

    def _indices(self) -> Iterator[Any]:
        """Return what torch takes for the iterator over its sampler."""
        if self.order.stage is OrderStage.NEW:  # otherwise, the loader's processes start again
            with self.order.common_numbers(self.began_at):
                self.order.chosen = iter(self.order.sampler)
        return Indices(self._own_indices(), self.order.chosen)

    def _own_indices(self) -> Iterator[Any]:
        """Yield this worker's sample indices for each remaining batch."""
        batches = chain([*self.order.drawn], self._sample_batches())
        for number, batch in enumerate(batches, self.cuts.given):
            digest = digest_of_indices(batch)
            if count_indices(batch) > 1:
                own = self._cut(number, len(batch), digest)
                yield batch if own == slice(0, len(batch)) else batch[own]
            else:
                self.cuts.by_number[number] = Cut(digest=digest)
                yield batch

    def _sample_batches(self) -> Iterator[Any]:
        """Yield the sampler's remaining index batches, drawn with the workers' shared seed."""
        while True:
            steps = self._loaders.steps
            place = steps.place if steps and self.trains and not self._has_state else (0, 1)
            batch = self.order.draw(self.source, self.began_at, place)
            if batch is END:
                return
            yield batch

    def _next_of_stream(self) -> Any:
        self.source.size = self.loader.batch_size or 1
        collated = self.cuts.given + self.source.prefetched
        self.loading.proxy.set_part(self._part_of_batch(collated))
        for number in range(collated if self.cuts.given else 0, collated + 1):
            self._cut(number, self.source.size)
        with self.order.common_numbers(self.began_at):
            batch, digest = next(self.loading.iterator)
        self.cuts.by_number[self.cuts.given] = self.cuts.of(self.cuts.given)._replace(digest=digest)
        return batch

    def close(self, is_complete: bool) -> None:
        """Note that the script has read this pass to its end, or has left it."""
        if not self.is_open:
            return
        if is_complete:
            self.stage = PassStage.COMPLETE
        elif 0 < self.unused <= 2 and self.cuts.given <= 2:
            self.stage = PassStage.LEFT_AT_ONCE
        else:
            self.stage = PassStage.LEFT
        if not (self._has_state or self.loader.persistent_workers):
            self.loading.iterator = None
        if self.steps and is_complete:
            self._count_skipped_batches()
        if self.loading.proxy.indices == self._indices:
            self.loading.proxy.indices = None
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
        return len(self._pass.loading.iterator)

    def _reset(self, loader: Any) -> None:
        """Begin another pass with the same processes. A loader that keeps its iterator calls it."""
        inner = self._pass.loading.iterator

        def start(loader: Any) -> Any:
            inner._reset(loader)
            return inner

        self._pass.close(is_complete=False)
        self._pass = self._loaders.begin_pass(start, loader)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pass.loading.iterator, name)

    def __del__(self) -> None:
        self._pass.close(is_complete=False)
