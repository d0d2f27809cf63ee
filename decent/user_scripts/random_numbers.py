"""Keep a script's random numbers as they are alone, and give each worker others for its steps.

A global generator that the steps use, as for dropout, gets a seed of this worker during each pass.
Afterwards the script has its *common* state back, so that all workers draw the same splits.
The same goes for generators without a seed (see `unseeded`); the system gives their own seeds.

Samplers get torch's numbers from a seed that follows from the step. So the workers agree on the
samples even if only one of them has evaluated, which draws a number. The common state skips as many
numbers as the sampler has used.
"""

import random
import zlib
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils import data

from decent.runtime.training_process.seeding import set_seeds
from decent.runtime.training_process.unseeded import (
    CREATED,
    SEEDS,
    seed_from_system,
    seed_globals_from_system,
)
from decent.schedule import stream

PLAIN_SAMPLERS = (
    data.DistributedSampler,
    data.RandomSampler,
    data.SequentialSampler,
    data.SubsetRandomSampler,
    data.WeightedRandomSampler,
)
MOST_DRAWS = 2**24
"""of a sampler at a time that are counted"""


class Generator(NamedTuple):
    """The functions of a global generator on the CPU."""

    get_state: Callable[[], Any]
    set_state: Callable[[Any], object]
    seed: Callable[[int], object]
    digest: Callable[[Any], int]
    """of a state; equal on all machines"""


def _digest_of_torch(state: Tensor) -> int:
    return zlib.crc32(state.numpy()[:1024].data)  # further on, it has uninitialised bytes


PYTHON = Generator(random.getstate, random.setstate, random.seed, lambda s: s[1][1] ^ s[1][-1])
NUMPY = Generator(
    np.random.get_state, np.random.set_state, np.random.seed, lambda s: s[1][1] ^ s[2]
)
TORCH = Generator(
    torch.get_rng_state, torch.set_rng_state, torch.default_generator.manual_seed, _digest_of_torch
)
GENERATORS = PYTHON, NUMPY, TORCH
COMMON_SEEDS = Generator(SEEDS.get_state, SEEDS.set_state, SEEDS.restart, lambda s: s[1].total())
UNSEEDED = (
    COMMON_SEEDS._replace(seed=lambda _: SEEDS.restart(None)),
    Generator(CREATED.get_state, CREATED.set_state, lambda _: CREATED.reseed(), CREATED.digest),
)


def random_digests() -> list[int]:
    """Return a digest of each global generator's state, which shows whether code has drawn."""
    return [each.digest(each.get_state()) for each in GENERATORS]


def draws_only_at_start(sampler: object) -> bool:
    """Return whether `sampler` is known to leave the global generators alone after its first item.

    Later batches then need no `RandomStream`, whose use costs more than the rest of decent's step.
    """
    if type(sampler) is data.BatchSampler:
        sampler = sampler.sampler
    generator = getattr(sampler, "generator", None)
    is_plain = type(sampler) in PLAIN_SAMPLERS
    return is_plain and generator is not torch.default_generator


class RandomStream:
    """Separate states of some global `generators`, from one `seed`."""

    def __init__(self, seed: int, generators: Collection[Generator] = GENERATORS) -> None:
        self.states = {each: each.get_state() for each in generators}
        self.is_counted = True
        """false once its draws from torch's generator could not be counted"""
        with self.as_global_generators():
            for each in generators:
                each.seed(seed)

    def __copy__(self) -> RandomStream:
        copy = RandomStream(0, ())
        copy.states = dict(self.states)
        return copy

    @contextmanager
    def as_global_generators(self) -> Iterator[None]:
        """Let the global generators continue this stream, during the block."""
        _swap_states(self.states, self.states)
        try:
            yield
        finally:
            _swap_states(self.states, self.states)


def _swap_states(states: dict[Generator, Any], generators: Collection[Generator]) -> None:
    for each in generators:
        present = each.get_state()
        each.set_state(states[each])
        states[each] = present


class RandomNumbers:
    """Switches the global generators of worker `me` between the common states and its own.

    A site has no states in common with others. Its `secret` enters all seeds, except for those of
    the steps, which the system gives.
    """

    def __init__(self, me: int, is_site: bool = False, secret: str = "") -> None:
        self.me = me
        self._is_site = is_site
        self._secret = [secret] if secret else []
        self.seed: int | None = None
        """the same at all workers; None while all of them draw the same numbers anyway"""
        self.is_seeded_by_rank = False
        """whether the script may have given each worker another seed"""
        self.digests = 0, 0, 0
        """of the common states, when the latest pass began"""
        self.used = set[Generator]()
        """by the steps"""
        self.diverged = set[Generator]()
        """those whose common states differ between workers; they get a new seed after each pass"""
        self._common: dict[Generator, Any] = {}  # empty between passes
        self._drawn = set[Generator]()  # from which the script has drawn before a sampler did
        self._trainings = 0

    def _seed_for(self, *names: str | int) -> int:
        return int(stream(self.seed or 0, self._trainings, *self._secret, *names).integers(2**32))

    def begin_training(self) -> None:
        """Forget which generators the steps of an earlier training have used."""
        self._trainings += 1
        self.used = set()
        self._drawn = set()

    def enter_pass(self, step: int) -> None:
        """Give the steps numbers of this worker, from `step` on."""
        if self._common or self.seed is None:
            return
        CREATED.update()
        self._common = {each: each.get_state() for each in (*GENERATORS, *UNSEEDED)}
        if self._is_site:
            self.used = {*self._common}
            _seed(UNSEEDED, 0)
            seed_globals_from_system()
            return
        first, second, third = (int(each.digest(self._common[each])) for each in GENERATORS)
        self.digests = first % 2**16, second % 2**16, third % 2**16
        _seed(self.used, self._seed_for("worker", self.me, step))

    def notice_use(self, step: int) -> None:
        """Give this worker's own seed to each generator that has been used in this pass."""
        for each in (self._drawn | self._find_drawn()) - self.used:
            self.used.add(each)
            each.seed(self._seed_for("worker", self.me, step))

    def _find_drawn(self) -> set[Generator]:
        unused = self._common.keys() - self.used
        return {g for g in unused if g.digest(g.get_state()) != g.digest(self._common[g])}

    def leave_pass(self, step: int) -> None:
        """Give the script the common numbers back."""
        if self._common:
            for each in self.used:
                each.set_state(self._common[each])
            self._common = {}
            self._drawn = set()
            _seed({*self.diverged, COMMON_SEEDS}, self._seed_for("all", step))

    @contextmanager
    def in_common(self) -> Iterator[None]:
        """Let the block draw common numbers, also during a pass."""
        self._drawn |= self._find_drawn()
        common = self._common
        self._common = {}
        own = self.used & common.keys()
        _swap_states(common, own)
        try:
            yield
        finally:
            _swap_states(common, own)
            self._common = common | {each: each.get_state() for each in common.keys() - own}

    def for_sampler(self, step: int, number: int, is_stream: bool) -> RandomStream | None:
        """Return the numbers for the sampler of a pass that begins at `step`.

        `number` is how many other passes are open.
        """
        if self.seed is None:
            return None
        generators = GENERATORS if is_stream or self.is_seeded_by_rank else {TORCH, *self.diverged}
        return RandomStream(self._seed_for("sampler", step, number), {*generators, COMMON_SEEDS})

    @contextmanager
    def sampling(self, numbers: RandomStream) -> Iterator[None]:
        """Let the block draw from `numbers`, and the common state skip as many."""
        with self.in_common():
            before = numbers.states[TORCH]
            with numbers.as_global_generators():
                yield
            count = _count_draws(before, numbers.states[TORCH]) if numbers.is_counted else None
            numbers.is_counted = count is not None
            _draw(count or 0, torch.default_generator)


def _seed(generators: Collection[Generator], seed: int) -> None:
    """Seed these `generators`, and those of all GPUs."""
    state = torch.get_rng_state()
    torch.manual_seed(seed)
    torch.set_rng_state(state)
    for each in generators:
        each.seed(seed)


def _draw(count: int, generator: torch.Generator) -> Tensor:
    return torch.empty(count, dtype=torch.int32, device="cpu").random_(generator=generator)


def _count_draws(before: Tensor, after: Tensor) -> int | None:
    """Return how many numbers lie between two states of torch's generator, if not too many."""
    first, second = _draw(2, torch.Generator().set_state(after))
    count = 16
    while count <= MOST_DRAWS:
        drawn = _draw(count, torch.Generator().set_state(before))
        for place in ((drawn[:-1] == first) & (drawn[1:] == second)).nonzero():
            return int(place)
        count *= 4
    return None


@dataclass
class SeedLoaderProcess:
    """A `worker_init_fn` that gives a loader's process other numbers at each `worker` of decent."""

    worker: int
    of_script: Callable[[int], None] | None
    unseeded: Collection[Any] = field(default_factory=CREATED.latest.copy)
    """pickled along with the data set"""

    def __call__(self, number: int) -> None:
        info: Any = data.get_worker_info()
        object.__setattr__(info, "seed", self._vary(info.seed))  # which is otherwise read-only
        set_seeds(info.seed, info.seed, info.seed)
        SEEDS.restart(None)
        seed_from_system(self.unseeded)
        if self.of_script is not None:
            self.of_script(number)
            for each in GENERATORS:  # it may have set fixed seeds
                each.seed(self._vary(int(each.digest(each.get_state()))))

    def _vary(self, seed: int) -> int:
        return int(stream(seed, "worker", self.worker).integers(2**31))
