"""Give the workers of a script the same random numbers for its data, and others for its steps.

They agree on the order of the samples, and on a split that the script draws between two passes over
its data. Dropout and noise differ. Every seed follows from the script's own, and from the step; so
it does not matter if only the main process draws numbers for a test.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch
from torch.utils import data

from decent.runtime.training_process.seeding import cpu_states, set_cpu_states, set_seeds
from decent.schedule import stream

PLAIN_SAMPLERS = (
    data.DistributedSampler,
    data.RandomSampler,
    data.SequentialSampler,
    data.SubsetRandomSampler,
    data.WeightedRandomSampler,
)


def draws_only_at_start(sampler: object) -> bool:
    """Return whether `sampler` is known to leave the global generators alone after its first item.

    Later batches then need no `RandomStream`, whose use costs more than the rest of decent's step.
    """
    if type(sampler) is data.BatchSampler:
        sampler = sampler.sampler
    is_global = getattr(sampler, "generator", None) is torch.default_generator
    return type(sampler) in PLAIN_SAMPLERS and not is_global


class RandomStream:
    """A separate state of the CPU random generators of Python, NumPy and torch, from one `seed`."""

    def __init__(self, seed: int) -> None:
        self._states = (
            random.Random(seed).getstate(),
            np.random.RandomState(seed).get_state(),
            torch.Generator().manual_seed(seed).get_state(),
        )

    @contextmanager
    def as_global_generators(self) -> Iterator[None]:
        """Let the global generators continue this stream, during the block."""
        outside = cpu_states()
        set_cpu_states(self._states)
        try:
            yield
        finally:
            self._states = cpu_states()
            set_cpu_states(outside)


class RandomNumbers:
    """Seeds the global generators of worker `me`, from a `seed` that all workers have."""

    def __init__(self, me: int, seed: int) -> None:
        self._me = me
        self._seed = seed
        self._are_own = False

    def _seed_for(self, *names: str | int) -> int:
        return int(stream(self._seed, *names).integers(2**32))

    def for_sampler(self, step: int, number: int) -> RandomStream:
        """Return the random stream for the sampler of an epoch that begins at `step`.

        `number` is how many other iterations over loaders are open.
        """
        return RandomStream(self._seed_for("sampler", step, number))

    def seed_per_worker(self, step: int) -> None:
        """Seed the global random generators differently at each worker, from `step` on."""
        if not self._are_own:
            self._are_own = True
            seed = self._seed_for("worker", self._me, step)
            set_seeds(seed, seed, seed)

    def seed_alike_everywhere(self, step: int) -> None:
        """Seed the global random generators alike at all workers, from `step` on."""
        if self._are_own:
            self._are_own = False
            seed = self._seed_for("all", step)
            set_seeds(seed, seed, seed)
