"""Find the tensors of a script that depend on its past, wherever it keeps them.

These are numbers such as the best loss or a history, and copies of the model's tensors, such as the
best weights or a running average. They are computed without a read, so `past` cannot restore them.
They are handed over instead, and what is left out is noticed.
"""

import gc
import io
import sys
from collections import deque
from collections.abc import Collection, Iterable, Iterator, MutableMapping
from contextlib import suppress
from itertools import chain
from types import FrameType, FunctionType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset
from torch.utils.weak import WeakIdKeyDictionary

from decent.model.memory import has_storage
from decent.user_scripts.fast_forward.past import MAX_READ_BYTES
from decent.user_scripts.sums.variables import Variables, is_own_file, name_of

MAX_ENTRIES = 10_000
"""A larger list or dictionary holds data, and so does a longer vector."""
MAX_CONTAINERS = 100_000
"""are searched below the variables of one call, the nearest first"""
MAX_FOREIGN_DEPTH = 3
"""The search goes so deep into a library's objects, and takes only copies of weights from there."""
SAMPLE = 1024
"""A copy of the model is recognised by so many weights."""
PLAIN = str, int, float, bool, type(None)
ARRAYS = Tensor, np.ndarray, bytes, bytearray, io.BytesIO
NOT_SEARCHED = Dataset, DataLoader, Optimizer, FrameType


class HeldTensors:
    """The tensors that a script holds next to those of its `model` and its optimizers."""

    def __init__(self) -> None:
        # For each storage at the first step: whether its checksum is a sum, and that checksum.
        self._first: MutableMapping[Any, tuple[bool, str | int]] = WeakIdKeyDictionary()
        self._before_test: dict[str, Tensor] | None = None  # numbers, since the latest step
        self._samples: list[Tensor] = []  # of the weights that have stood still

    def on_step(self) -> None:
        """Note that the script has made a step."""
        self._before_test = None

    def on_test(self) -> None:
        """Note which numbers the script holds. A test replaces them, and a state is from before."""
        if self._before_test is None:
            found = [(path, each) for path, each in Variables() if type(each) is Tensor]
            self._before_test = {name_of(k): v.detach() for k, v in found if _is_numbers(v)}

    def on_first_step(self, model: Collection[Tensor]) -> None:
        """Note the tensors that the script has before it trains."""
        shapes = _shapes_of(model)
        for _, each, _ in _arrays(model):
            if _is_whole(each):
                has_sum = each.numel() == 1 or each.shape in shapes  # the others may be data sets
                self._first[each.untyped_storage()] = has_sum, _checksum(each, has_sum)

    def find(self, model: Collection[Tensor]) -> dict[str, Tensor]:
        """Return those that can be handed over by name, without views and the `model` itself."""
        shapes = _shapes_of(model)
        found = {}
        for name, each, is_own in _arrays(model):
            if _is_whole(each):
                is_copy = each.is_floating_point() and each.shape in shapes
                is_table = each.untyped_storage() in self._first and each.nbytes <= MAX_READ_BYTES
                if is_copy or (is_own and (is_table or _is_numbers(each))):
                    found[name] = each
        return found

    def changed(self, model: Collection[Tensor]) -> dict[str, Tensor]:
        """Return those that differ from the first step's. The others are constants, or data."""
        before = self._before_test or {}
        found = [(k, v) for k, v in self.find(model).items() if not self._is_constant(v)]
        return {name: before.get(name, each) for name, each in found}

    def has_changed_large_one(self, model: Collection[Tensor]) -> bool:
        """Return whether the script writes into a tensor that cannot be handed over."""
        known = self.find(model)
        left = [each for name, each, is_own in _arrays(model) if is_own and name not in known]
        tables = [each for each in left if type(each) is Tensor and _is_whole(each)]
        return any(e.untyped_storage() in self._first and not self._is_constant(e) for e in tables)

    def find_false_copy(self, model: Collection[Tensor], true: Collection[int]) -> str | None:
        """Name a copy of weights that have stood still in a fast-forward, which has just ended.

        The script takes it for the model of an earlier step. Tensors with the ids `true` are not.
        """
        largest = max((e for e in model if e.requires_grad), key=Tensor.numel, default=None)
        if largest is not None and _is_plain(largest):
            weights = largest.detach().flatten()[:SAMPLE].to("cpu", copy=True)
            if weights.min() < weights.max():  # zeros are found anywhere
                self._samples.append(weights)
        for name, each, _ in _arrays(model):
            is_true = isinstance(each, Tensor) and (id(each) in true or self._is_constant(each))
            if not is_true and any(_has_weights(each, sample) for sample in self._samples):
                return name
        return None

    def _is_constant(self, tensor: Tensor) -> bool:
        has_sum, checksum = self._first.get(tensor.untyped_storage(), (False, None))
        return bool(checksum == _checksum(tensor, has_sum))


def _arrays(model: Collection[Tensor]) -> Iterator[tuple[str, Any, bool]]:
    """Yield the arrays that the script can reach, with their names, and whether they are its own.

    The outermost call comes first, so that a name does not depend on the inner ones.
    """
    taken = {each.untyped_storage().data_ptr() for each in model if _is_plain(each)}
    seen: dict[int, Any] = {}  # which keeps the ids in use
    for call, variables in Variables().calls():
        seen[id(variables)] = variables
        queue = deque([(call, [*variables.items()], 0)])
        for _ in range(MAX_CONTAINERS):
            if not queue:
                break
            owner, entries, depth = queue.popleft()
            for place, (key, each) in enumerate(entries):
                if type(each) in PLAIN or (type(key) is str and key.startswith("__")):
                    continue
                name = f"{owner}.{key if type(key) in PLAIN else place}"
                if issubclass(type(each), Tensor):
                    if _is_plain(each) and each.untyped_storage().data_ptr() not in taken:
                        yield name, each, depth == 0
                elif issubclass(type(each), ARRAYS):
                    yield name, each, depth == 0
                elif id(each) not in seen:
                    seen[id(each)] = each
                    if (inner := _depth_of(each, depth)) <= MAX_FOREIGN_DEPTH:
                        queue.append((name, [*_entries_of(each)], inner))


def _depth_of(value: Any, outer: int) -> int:
    """Return how deep `value` is in a library's objects, if its owner has the depth `outer`."""
    kind = type(value)
    is_code = issubclass(kind, type | FunctionType | ModuleType)
    if issubclass(kind, ModuleType):
        name = vars(value).get("__name__")
    else:
        name = (value if is_code else kind).__module__
    module = sys.modules.get(str(name))
    file = vars(module).get("__file__") if type(module) is ModuleType else None
    is_own = name == "__main__" or (isinstance(file, str) and is_own_file(file))
    if issubclass(kind, NOT_SEARCHED) or str(name).startswith("decent."):
        return MAX_FOREIGN_DEPTH + 1
    if is_own or issubclass(kind, nn.Module):
        return 0
    if is_code:
        return MAX_FOREIGN_DEPTH + 1
    is_container = name in ("builtins", "collections", "types", "argparse", "functools")
    return outer if is_container and not outer else outer + 1


def _entries_of(value: Any) -> Iterable[tuple[Any, Any]]:
    """Return what `value` refers to. A subclass is not asked, because it may load its entries."""
    kind = type(value)
    if issubclass(kind, dict):
        return dict.items(value) if dict.__len__(value) <= MAX_ENTRIES else ()
    if issubclass(kind, list | tuple | deque | set):
        return enumerate(value) if len(value) <= MAX_ENTRIES else ()
    if kind is FunctionType:
        cells = zip(value.__code__.co_freevars, value.__closure__ or (), strict=True)
        return [*cells, ("defaults", value.__defaults__), ("globals", value.__globals__)]
    attributes: dict[str, Any] = {}
    with suppress(AttributeError):
        attributes = dict(object.__getattribute__(value, "__dict__"))
    if issubclass(kind, nn.Module) and "_modules" in attributes:
        parts = [attributes.pop(each, {}).items() for each in ("_parameters", "_buffers")]
        return chain(*parts, attributes.pop("_modules").items(), attributes.items())
    return attributes.items() or enumerate(gc.get_referents(value))  # as of slots and generators


def _has_weights(array: Any, sample: Tensor) -> bool:
    """Return whether a tensor begins with the weights `sample`, or other bytes contain them."""
    if isinstance(array, Tensor):
        if not array.is_floating_point() or array.numel() < len(sample):
            return False
        return torch.equal(array.detach().flatten()[: len(sample)].cpu(), sample.to(array.dtype))
    if isinstance(array, np.ndarray):
        array = np.asarray(array).flat[: len(sample)].tobytes()
    elif isinstance(array, io.BytesIO):
        array = b"" if array.closed else array.getvalue()
    return sample.view(torch.uint8).numpy().tobytes() in array


def _shapes_of(model: Collection[Tensor]) -> set[tuple[int, ...]]:
    """Return the shapes of the model's tensors, and that of a vector of all its parameters."""
    total = sum({id(e): e.numel() for e in model if isinstance(e, nn.Parameter)}.values())
    return {(total,), *(each.shape for each in model if each.is_floating_point())}


def _is_whole(array: Any) -> bool:
    """Return whether `array` is a tensor, and not a view on a part of another."""
    return isinstance(array, Tensor) and array.untyped_storage().nbytes() == array.nbytes


def _is_numbers(tensor: Tensor) -> bool:
    """Return whether `tensor` is a single number, or a short row of results."""
    is_row = tensor.dim() == 1 and tensor.is_floating_point() and not tensor.requires_grad
    return tensor.numel() == 1 or (is_row and tensor.numel() <= MAX_ENTRIES)


def _is_plain(tensor: Tensor) -> bool:
    if type(tensor) not in (Tensor, nn.Parameter) or tensor.layout is not torch.strided:
        return False
    is_odd = tensor.is_nested or tensor.is_complex() or tensor.is_quantized
    return not is_odd and has_storage(tensor)


def _checksum(tensor: Tensor, is_sum: bool) -> str | int:
    """Return the sum of the values, as a text that is equal for NaN too, or the count of writes."""
    if is_sum:
        return repr(float(tensor.detach().float().sum()))
    return 0 if tensor.is_inference() else tensor._version  # private, but the only such count
