"""Convert the state of Python objects into values that a checkpoint can hold, and back.

Checkpoints are read with `torch.load(weights_only=True)`, so they contain data and never code.
Containers of the standard library keep their types. Classes of the user's own are refused when an
object is registered, and not when the run is resumed.
"""

import random
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decent.errors import ModelError
from decent.model.devices import generator_states, restore_generators

PLAIN = (int, float, complex, str, bytes, bool, type(None), torch.dtype, torch.device, torch.Size)
CONTAINERS = (Counter, OrderedDict, defaultdict, deque, set, frozenset)
FACTORIES = (int, float, str, bool, list, dict, set, tuple)
"""the default factories that a defaultdict may have"""


class PickledCall:
    """A value that pickle writes as a call of `function`, which is made when it is unpickled."""

    def __init__(self, function: Callable[..., object], *arguments: Any) -> None:
        self._call = function, arguments

    def __reduce__(self) -> tuple[Any, ...]:
        return self._call


def copy_for_checkpoint(value: Any, name: str) -> Any:
    """Return a copy of `value` in CPU memory that can be written to a checkpoint.

    Raises ModelError if `value` contains something that could not be read again. The message says
    where, beginning with `name`.
    """
    kind: Any = type(value)
    if isinstance(value, Tensor):
        return value.detach().to("cpu", copy=True)
    if isinstance(value, np.generic):
        return value.item()
    if kind in PLAIN:
        return value
    if kind in (list, tuple, set, frozenset, deque):
        items = [copy_for_checkpoint(each, name) for each in value]
        if kind is deque:
            return PickledCall(deque, items, value.maxlen)
        return kind(items)
    if kind in (dict, Counter, OrderedDict, defaultdict):
        return _storable_dict(value, name)
    raise ModelError(
        f"{name} holds a {kind.__name__}, which a checkpoint cannot store",
        remedy="convert it to tensors, numbers or text, or to lists, tuples, dictionaries or sets "
        "of these, for example with torch.from_numpy(array) or tuple(value)",
    )


def _storable_dict(value: Any, name: str) -> Any:
    kind: Any = type(value)
    pairs = {
        copy_for_checkpoint(key, name): copy_for_checkpoint(each, f"{name}.{key}")
        for key, each in value.items()
    }
    if kind is not defaultdict:
        copy = kind(pairs)
        if kind is OrderedDict:  # the state of a module has an attribute `_metadata`
            vars(copy).update(copy_for_checkpoint(vars(value), name))
        return copy
    if value.default_factory not in (None, *FACTORIES):
        raise ModelError(
            f"{name} holds a defaultdict of {value.default_factory!r}, which a checkpoint cannot "
            "store",
            remedy="return dict(value) in state_dict, and make it a defaultdict again in "
            "load_state_dict",
        )
    return PickledCall(defaultdict, value.default_factory, pairs)


def random_states() -> dict[str, Any]:
    """Return the states of the global random generators of Python, NumPy and torch."""
    kind, key, *rest = np.random.get_state()
    return {
        "python": random.getstate(),
        "numpy": (kind, np.asarray(key).tolist(), *rest),
        "torch": torch.get_rng_state(),
        **generator_states(),
    }


def restore_random_states(states: dict[str, Any]) -> None:
    """Set the global random generators to what `random_states` has returned."""
    random.setstate(states["python"])
    np.random.set_state(states["numpy"])
    torch.set_rng_state(states["torch"])
    restore_generators(states)
