"""Give the random generators that a script creates without a seed the same one at all workers.

Otherwise each worker would draw another validation set, and train on those of the others. Such a
generator asks the system for a seed. It gets the next of the `SEEDS` instead, which follow from the
run's seed. `CREATED` finds these generators again, so that they can differ during training steps.

`os.urandom`, `secrets` and the names of temporary files stay as they are.
"""

from __future__ import annotations

import ctypes
import gc
import hashlib
import importlib
import os
import random
import secrets
import sys
import tempfile
import threading
from collections import Counter, deque
from collections.abc import Callable, Hashable, Iterable
from pathlib import Path
from types import ModuleType
from typing import Any
from weakref import WeakSet

import numpy as np
import torch

from decent.runtime.shared.imports import after_import
from decent.runtime.shared.patching import replace_attribute, wrap_attribute
from decent.runtime.shared.project import SITE_FOLDERS

MARK = 0x5EED_ED00
"""the lowest 32 bits of the common seeds for NumPy, by which its generators are found again"""
MOST_FOLLOWED = 64
"""generators whose use is noticed. If each sample has its own, they differ anyway"""
Counts = Counter[tuple[str, str]]
_seed_torch = torch.Generator.seed
_seed_python = random.Random.seed
_global_of_python: Any = random.getstate.__self__  # type: ignore[attr-defined]
_torch_seeds = deque[int](maxlen=1)  # the latest that `torch.seed()` has got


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


def install(key: int) -> None:
    """From now on, give generators without a seed one that follows from `key`."""
    SEEDS.is_on = True
    SEEDS.restart(key)
    # Private: the function that gives NumPy all its entropy, and the class behind tempfile's names.
    wrap_attribute(np.random.bit_generator, "randbits", _bits_for_numpy)
    replace_attribute(tempfile, "_Random", lambda _: random.SystemRandom)
    wrap_attribute(random.Random, "seed", _seed_python_object)
    random.seed = _global_of_python.seed
    _replace_seed_of_torch()
    _continue_in_forks()
    after_import(["opacus"], keep_secret)


def keep_secret(_: ModuleType | None = None) -> None:
    """Give all generators without a seed one of the system, because they may draw secret noise."""
    SEEDS.is_on = False
    seed_from_system(CREATED.find())
    if torch.initial_seed() in _torch_seeds:
        torch.seed()


def _bits_for_numpy(original: Callable[[int], int], bits: int) -> int:
    seed = SEEDS.draw("numpy")
    if seed is None:
        return original(bits)
    CREATED.has_new_of_numpy = True
    return seed << 32 | MARK


def _seed_python_object(original: Any, generator: Any, a: Any = None, version: int = 2) -> None:
    seed = SEEDS.draw("random") if a is None else None
    original(generator, a if seed is None else seed, version)
    if seed is None:
        CREATED.discard(generator)
    elif generator is not _global_of_python:
        CREATED.add(generator)


def _seed_torch_object(generator: torch.Generator) -> int:
    seed = SEEDS.draw("torch")
    if seed is None:
        return _seed_torch(generator)
    seed %= 2**63
    generator.manual_seed(seed)
    if generator is torch.default_generator:
        _torch_seeds.append(seed)
    elif generator not in torch.cuda.default_generators:
        CREATED.add(generator)
    return seed


def _replace_seed_of_torch() -> None:
    """Replace `Generator.seed`, which `torch.seed` calls too.

    The class is compiled, and refuses `setattr`. A subclass in its place would break torch.compile.
    """
    for methods in gc.get_referents(vars(torch.Generator)):
        if isinstance(methods, dict) and "seed" in methods:
            methods["seed"] = _seed_torch_object
            ctypes.pythonapi.PyType_Modified(ctypes.py_object(torch.Generator))


def _continue_in_forks() -> None:
    """Give each forked process a sequence of its own, which is the same at all workers."""
    forking = threading.local()

    def before() -> None:
        forking.key = SEEDS.draw("fork")

    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=before, after_in_child=lambda: SEEDS.restart(forking.key))
