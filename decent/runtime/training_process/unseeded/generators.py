"""The common sequence of seeds, and the generators that have got one of them."""

from __future__ import annotations

import gc
import hashlib
import importlib
import random
import secrets
import sys
import threading
from collections import Counter, deque
from collections.abc import Hashable, Iterable
from pathlib import Path
from typing import Any
from weakref import WeakSet

import numpy as np
import torch

from decent.runtime.shared.project import SITE_FOLDERS

MARK = 0x5EED_ED00
"""the lowest 32 bits of the common seeds for NumPy, by which its generators are found again"""
MOST_FOLLOWED = 64
"""generators whose use is noticed. If each sample has its own, they differ anyway"""
Counts = Counter[tuple[str, str]]
_seed_torch = torch.Generator.seed
_seed_python = random.Random.seed


class Seeds:
    """The sequence of seeds for generators that are created without one.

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
        if not self.is_on or self._key is None or _is_importing_library():
            return None
        name = library, threading.current_thread().name
        self._counts[name] += 1
        text = f"{self._key} {name} {self._counts[name]}"
        return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=12).digest())


class CreatedGenerators:
    """The script's generators that have got one of the `SEEDS`, as if they were a single one."""

    def __init__(self) -> None:
        self._known = WeakSet[Any]()  # those of Python and torch
        self._latest = deque[Any](maxlen=MOST_FOLLOWED // 2)  # that allow no weak references
        self.has_new_of_numpy = False
        self._of_numpy: list[Any] = []
        self._followed: list[Any] = []

    def add(self, generator: Any) -> None:
        """Remember a generator of Python or torch."""
        try:
            self._known.add(generator)
        except TypeError:  # as with older versions of torch
            self._latest.append(generator)

    def discard(self, generator: Any) -> None:
        if isinstance(generator, Hashable):
            self._known.discard(generator)

    def __contains__(self, generator: object) -> bool:
        return generator in (*self._latest, *self._known)

    def find(self) -> list[Any]:
        """Return all that exist. NumPy does not tell of its own, so all objects are searched."""
        if self.has_new_of_numpy:
            self.has_new_of_numpy = False
            self._of_numpy = []
            self._of_numpy = [*filter(_is_marked, gc.get_objects())]
        return [*self._latest, *self._of_numpy, *self._known]

    def update(self) -> None:
        """Let the other methods apply to the generators that exist now."""
        self._followed = []  # so that those are freed which the script has dropped
        self._followed = self.find()[:MOST_FOLLOWED]

    def get_state(self) -> list[tuple[Any, Any]]:
        return [(each, _get_state(each)) for each in self._followed]

    def set_state(self, states: list[tuple[Any, Any]]) -> None:
        for each, state in states:
            if isinstance(each, random.Random):
                each.setstate(state)
            elif isinstance(each, torch.Generator):
                each.set_state(state)
            else:
                each.state = state

    def digest(self, states: list[tuple[Any, Any]]) -> int:
        """Return a number that changes if one of the generators is used."""
        return hash(tuple(_as_hashable(state) for _, state in states))

    def reseed(self) -> None:
        """Give each generator a seed of the system."""
        seed_from_system(self._followed)


SEEDS = Seeds()
CREATED = CreatedGenerators()


def seed_from_system(generators: Iterable[Any]) -> None:
    """Give each of these generators of Python, NumPy or torch a seed that nobody else knows."""
    for each in generators:
        if isinstance(each, random.Random):
            _seed_python(each)
        elif isinstance(each, torch.Generator):
            _seed_torch(each)
        else:
            each.state = type(each)(secrets.randbits(128)).state


def _get_state(generator: Any) -> Any:
    if isinstance(generator, random.Random):
        return generator.getstate()
    return generator.get_state() if isinstance(generator, torch.Generator) else generator.state


def _as_hashable(state: Any) -> object:
    if isinstance(state, dict):
        return tuple(map(_as_hashable, state.values()))
    if isinstance(state, torch.Tensor):
        return state.numpy()[:1024].tobytes()  # further on, it has uninitialised bytes
    return state.tobytes() if isinstance(state, np.ndarray) else state


def _is_marked(thing: Any) -> bool:
    if not issubclass(type(thing), np.random.BitGenerator):
        return False
    entropy = getattr(thing.seed_seq, "entropy", None)
    return isinstance(entropy, int) and entropy % 2**32 == MARK


def _is_importing_library() -> bool:
    """Return whether this thread runs the top level of an installed module.

    Generators made there give unique names, such as those of the cache files of `datasets`, which
    must differ from run to run. Besides, only some workers may import the module.
    """
    # Private: the modules that are being imported, the innermost last. Without it, all are seeded.
    locks = getattr(getattr(importlib, "_bootstrap", None), "_module_locks", {})
    for name, lock in reversed([*locks.items()]):
        if getattr(lock(), "owner", None) == threading.get_ident():
            file = getattr(sys.modules.get(name), "__file__", None) or ""
            return any(each in SITE_FOLDERS for each in Path(file).parts)
    return False
