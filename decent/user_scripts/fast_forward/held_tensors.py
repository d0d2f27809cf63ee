"""Find the tensors in a script's variables that depend on its past.

These are single numbers, such as the best loss, and copies of the model's tensors, such as the best
weights or a running average. They are computed without a read, so `past` cannot restore them.
"""

from collections.abc import Collection, Iterator
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn

from decent.model.memory import has_storage
from decent.user_scripts.sums.variables import Variables, name_of

MAX_ENTRIES = 10_000
"""A larger list or dictionary holds data."""
MAX_DEPTH = 2
"""Containers within a variable are searched to this depth."""


class HeldTensors:
    """The tensors that a script holds next to those of its `model` and its optimizers."""

    def __init__(self) -> None:
        self._first: dict[int, float] = {}  # checksums at the first step, by address
        self._before_test: dict[str, Tensor] | None = None  # single numbers, since the latest step

    def on_step(self) -> None:
        """Note that the script has made a step."""
        self._before_test = None

    def on_test(self) -> None:
        """Note which numbers the script holds. A test replaces them, and a state is from before."""
        if self._before_test is None:
            variables = Variables()
            found = [(path, each) for path, each in variables if type(each) is Tensor]
            self._before_test = {name_of(k): v.detach() for k, v in found if v.numel() == 1}

    def on_first_step(self, model: Collection[Tensor]) -> None:
        """Note the tensors that the script has before it trains."""
        self._first = {each.data_ptr(): _checksum(each) for each in self.find(model).values()}

    def find(self, model: Collection[Tensor]) -> dict[str, Tensor]:
        """Return them by name, without views, and without the memory of the `model` itself."""
        shapes = {each.shape for each in model if each.is_floating_point()}
        taken = {each.untyped_storage().data_ptr() for each in model if _is_plain(each)}
        found = {}
        variables = Variables()
        for path, value in variables:
            for name, each in _tensors_in(name_of(path), value, MAX_DEPTH):
                if _is_plain(each) and _is_candidate(each, shapes, taken):
                    found[name] = each
        return found

    def changed(self, model: Collection[Tensor]) -> dict[str, Tensor]:
        """Return those that differ from the first step's. The others are constants, or data."""
        before = self._before_test or {}
        found = [(name, before.get(name, each)) for name, each in self.find(model).items()]
        return {name: each for name, each in found if not self._is_constant(each)}

    def _is_constant(self, tensor: Tensor) -> bool:
        address = tensor.data_ptr()
        return address in self._first and self._first[address] == _checksum(tensor)


def _tensors_in(name: str, value: Any, depth: int) -> Iterator[tuple[str, Tensor]]:
    entries: Any = ()
    if issubclass(type(value), Tensor):
        yield name, value
    elif issubclass(type(value), nn.Module) and "_modules" in vars(value):
        entries = chain(value.named_parameters(), value.named_buffers())
    elif issubclass(type(value), dict) and depth and len(dict.keys(value)) <= MAX_ENTRIES:
        entries = [*dict.items(value)]  # a subclass may load its entries when it is asked for them
    elif issubclass(type(value), list | tuple) and depth and len(value) <= MAX_ENTRIES:
        entries = enumerate(value)
    for key, each in entries:
        yield from _tensors_in(f"{name}.{key}", each, depth - 1)


def _is_candidate(tensor: Tensor, shapes: set[torch.Size], taken: set[int]) -> bool:
    storage = tensor.untyped_storage()
    has_own_memory = storage.nbytes() == tensor.nbytes and storage.data_ptr() not in taken
    is_copy = tensor.is_floating_point() and tensor.shape in shapes
    return has_own_memory and (is_copy or tensor.numel() == 1)


def _is_plain(tensor: Tensor) -> bool:
    is_odd = tensor.is_nested or tensor.is_complex() or tensor.is_quantized
    is_dense = type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided
    return is_dense and not is_odd and has_storage(tensor)


def _checksum(tensor: Tensor) -> float:
    return float(tensor.detach().float().sum())
