"""Give the random generators that a script creates without a seed the same one at all workers.

Otherwise each worker would draw another validation set, and train on those of the others. Such a
generator asks the system for a seed. It gets the next of the `SEEDS` instead, which follow from the
run's seed. `CREATED` finds these generators again, so that they can differ during training steps.

`os.urandom`, `secrets` and the names of temporary files stay as they are.
"""

from __future__ import annotations

import ctypes
import gc
import os
import random
import tempfile
import threading
from collections import deque
from collections.abc import Callable
from types import ModuleType
from typing import Any

import numpy as np
import torch

from decent.runtime.shared.imports import after_import
from decent.runtime.shared.patching import replace_attribute, wrap_attribute
from decent.runtime.training_process.unseeded.generators import (
    CREATED,
    MARK,
    SEEDS,
    seed_from_system,
)

__all__ = ["CREATED", "SEEDS", "install", "keep_secret", "seed_from_system"]
_seed_torch = torch.Generator.seed
_global_of_python: Any = random.getstate.__self__  # type: ignore[attr-defined]
_torch_seeds = deque[int](maxlen=1)  # the latest that `torch.seed()` has got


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
