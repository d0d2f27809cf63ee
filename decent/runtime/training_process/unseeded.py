"""Give the same seed to all workers where a script asks the system for one.

Otherwise each worker would draw another validation set, and train on those of the others. This
covers `default_rng()` of NumPy, and `seed()` of NumPy, `random` and torch. Splits from other
sources are not prevented, but reported (see `user_scripts.agreement`).
"""

import hashlib
import os
import random
import secrets
import threading
from collections import Counter, deque
from collections.abc import Iterable
from types import ModuleType
from typing import Any

import numpy as np
import torch

from decent.runtime.shared.patching import wrap_attribute

LOW_BITS = 0x5EED_ED00
"""of each seed for NumPy. Stored runs need them to resume with their split"""
Counts = Counter[tuple[str, str]]
States = list[tuple[np.random.BitGenerator, Any]]


class Seeds:
    """The sequence of seeds that all workers share.

    Each library and thread has its own count, so that fewer of a worker's own calls can shift it.
    """

    def __init__(self) -> None:
        self.is_on = False
        self._key: int | None = None  # None while the system gives the seeds
        self._counts = Counts()

    def get_state(self) -> tuple[int | None, Counts]:
        return self._key, self._counts.copy()

    def set_state(self, state: tuple[int | None, Counts]) -> None:
        self._key = state[0]
        self._counts = state[1].copy()

    def restart(self, key: int | None) -> None:
        """Begin the sequence that follows from `key`. With None, the system gives the seeds."""
        self.set_state((key, Counts()))

    def draw(self, library: str) -> int | None:
        """Return the next common seed, of 96 bits; None if the system has to give one."""
        if not self.is_on or self._key is None:
            return None
        name = library, threading.current_thread().name
        self._counts[name] += 1
        text = f"{self._key} {name} {self._counts[name]}"
        return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=12).digest())


class CreatedGenerators:
    """The latest generators of `default_rng()` with a common seed, as if they were a single one.

    Those that the training steps use have to differ between workers after all.
    """

    def __init__(self) -> None:
        self.latest = deque[np.random.BitGenerator](maxlen=64)
        self._followed: list[np.random.BitGenerator] = []

    def update(self) -> None:
        """Let the other methods apply to the generators that exist now."""
        self._followed = [*self.latest]

    def get_state(self) -> States:
        return [(each, each.state) for each in self._followed]

    def set_state(self, states: States) -> None:
        for each, state in states:
            each.state = state

    def digest(self, states: States) -> int:
        """Return a number that changes if one of the generators is used."""
        return hash(tuple(state["state"]["state"] for _, state in states))

    def reseed(self) -> None:
        seed_from_system(self._followed)


SEEDS = Seeds()
CREATED = CreatedGenerators()
_torch_seeds = deque[int](maxlen=1)  # the latest that `torch.seed()` has got


def install(key: int) -> None:
    """From now on, replace the system's seeds by those that follow from `key`."""
    SEEDS.is_on = True
    SEEDS.restart(key)
    wrap_attribute(np.random, "default_rng", _default_rng)
    wrap_attribute(np.random, "seed", _seed_numpy)
    wrap_attribute(torch.random, "seed", _seed_torch)
    torch.seed = torch.random.seed
    wrap_attribute(random, "seed", _seed_python)
    random.seed.__qualname__ = "seed"  # so that pickle finds it
    _continue_in_forks()


def keep_secret(_: ModuleType | None = None) -> None:
    """Give all generators without a seed one of the system, because they may draw secret noise."""
    SEEDS.is_on = False
    seed_from_system(CREATED.latest)
    if torch.initial_seed() in _torch_seeds:
        torch.seed()


def seed_from_system(generators: Iterable[np.random.BitGenerator]) -> None:
    """Give each of these generators a seed that nobody else knows."""
    for each in generators:
        each.state = type(each)().state


def seed_globals_from_system() -> None:
    """Give each global generator, also those of GPUs, a seed that nobody else knows."""
    random.seed(secrets.randbits(128))
    np.random.seed(np.random.SeedSequence().generate_state(4))
    torch.manual_seed(secrets.randbits(63))


def _default_rng(original: Any, seed: Any = None) -> Any:
    if seed is not None or (common := SEEDS.draw("numpy")) is None:
        return original(seed)
    generator = original(common << 32 | LOW_BITS)
    CREATED.latest.append(generator.bit_generator)
    return generator


def _seed_numpy(original: Any, seed: Any = None) -> None:
    if seed is None and (common := SEEDS.draw("numpy")) is not None:
        seed = common % 2**32
    original(seed)


def _seed_python(original: Any, a: Any = None, version: int = 2) -> None:
    original(SEEDS.draw("random") if a is None else a, version)


def _seed_torch(original: Any) -> Any:
    if (common := SEEDS.draw("torch")) is None:
        return original()
    _torch_seeds.append(common % 2**63)
    return torch.manual_seed(_torch_seeds[0]).initial_seed()


def _continue_in_forks() -> None:
    """Give each forked process a sequence of its own, which is the same at all workers."""
    forking = threading.local()

    def before() -> None:
        forking.key = SEEDS.draw("fork")

    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=before, after_in_child=lambda: SEEDS.restart(forking.key))
