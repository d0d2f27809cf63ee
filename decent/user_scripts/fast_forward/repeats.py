"""Make the steps cheap through which a script passes while it fast-forwards.

Its model stands still meanwhile. So a test gets the batches and the outputs that it has had before,
which are the true ones. A training step, which has no effect, gets the output of the first such
step, and gradients of zero. Batch norm keeps its statistics.
"""

import threading
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.utils._pytree import TreeSpec, tree_flatten, tree_leaves, tree_unflatten
from torch.utils.data import DataLoader

from decent.model.memory import digest_tensors, has_storage
from decent.user_scripts.loaders.samplers import WITHOUT_PROCESSES, with_settings
from decent.user_scripts.random_numbers import random_digests

ROOM = 1 << 29
"""bytes for the batches and outputs that are kept"""
PLAIN = str, int, float, type(None)


class _Module:
    """The layers and tensors of a module, and a cache of its `outputs`, keyed by input."""

    def __init__(self, module: nn.Module) -> None:
        layers = [*module.modules()]
        self.inner = layers[1:]
        self.tensors = [*module.parameters(), *module.buffers()]
        # torch has no public list of hooks. One may collect something in each call.
        self.has_hooks = any(each._forward_hooks or each._forward_pre_hooks for each in layers)
        self.outputs: dict[Hashable, tuple[list[Any], TreeSpec]] = {}
        self.version = 0  # of the tensors, when the outputs of tests were computed


class RepeatedSteps:
    """Takes over the calls of modules in this thread, from `begin` to `end`."""

    def __init__(self, learnable: Sequence[Tensor]) -> None:
        self.is_quick = False
        """true while outputs and gradients are used again"""
        self._learnable = learnable
        self._original: Any = None
        self._modules = WeakKeyDictionary[nn.Module, _Module]()
        self._batches = WeakKeyDictionary[Any, list[Any]]()
        self._gradients: list[tuple[Tensor, Tensor]] | None = None
        self._thread: int | None = None  # None during a call
        self._bytes = 0

    @property
    def is_on(self) -> bool:
        return self._original is not None

    def begin(self, is_quick: bool) -> None:
        """Keep the statistics of batch norm from now on, and spare all work if this `is_quick`."""
        self.end()
        self.is_quick = is_quick
        self._thread = threading.get_ident()
        original = self._original = nn.Module.__call__

        def call(module: nn.Module, /, *arguments: Any, **options: Any) -> Any:
            if torch.compiler.is_compiling() or self._thread != threading.get_ident():
                return original(module, *arguments, **options)
            thread = self._thread
            self._thread = None
            try:
                return self._call(module, arguments, options)
            finally:
                self._thread = thread

        nn.Module.__call__ = call  # type: ignore[method-assign]

    def end(self) -> None:
        """Let modules compute as usual again."""
        if not self.is_on:
            return
        nn.Module.__call__ = self._original  # type: ignore[method-assign]
        self.is_quick = False
        self._original = self._thread = self._gradients = None
        self._modules.clear()
        self._batches.clear()
        self._bytes = 0

    def give_gradients(self) -> None:
        """Take the place of a backward pass."""
        if self._gradients is None:
            trained = [each for each in self._learnable if each.requires_grad]
            self._gradients = [
                (each, torch.zeros_like(each) if each.grad is None else each.grad.zero_())
                for each in trained
            ]
        for parameter, zeros in self._gradients:
            parameter.grad = zeros

    def test_batches(self, loader: DataLoader[Any], begin: Callable[[], Any]) -> Iterator[Any]:
        """Return an iterator over a test's `loader`, for which `begin` creates the real one."""
        if loader not in self._batches:
            return self._keeping_batches(loader, begin())
        with with_settings(loader, WITHOUT_PROCESSES):
            begin()  # for the random number that it draws
        return map(deepcopy, self._batches[loader])

    def _keeping_batches(self, loader: DataLoader[Any], batches: Iterator[Any]) -> Iterator[Any]:
        numbers = random_digests()
        kept: list[Any] | None = []
        size = 0
        for batch in batches:
            leaves = tree_leaves(batch)
            size += sum(each.nbytes for each in leaves if isinstance(each, Tensor))
            if kept is not None and _are_plain(leaves) and self._bytes + size < ROOM:
                kept.append(deepcopy(batch))
            else:
                kept = None
            yield batch
        if kept is not None and self.is_quick and numbers == random_digests():
            self._batches[loader] = kept
            self._bytes += size

    def _call(self, module: nn.Module, arguments: Any, options: Any) -> Any:
        if module not in self._modules:
            self._modules[module] = _Module(module)
        known = self._modules[module]
        trains = module.training and torch.is_grad_enabled()
        key = self._key(module, known, (arguments, options), trains)
        if key in known.outputs:
            leaves, structure = known.outputs[key]
            copies = [each.clone() if isinstance(each, Tensor) else each for each in leaves]
            return tree_unflatten(copies, structure)
        numbers = torch.get_rng_state()
        with _keeping_statistics([module, *known.inner] if trains else []):
            output = self._original(module, *arguments, **options)
        if key is not None and (trains or numbers.equal(torch.get_rng_state())):
            self._remember(known, key, output, trains)
        return output

    def _key(self, module: nn.Module, known: _Module, inputs: Any, trains: bool) -> Hashable:
        """Return the name of a call's output; None if it has to be computed each time."""
        if not (self.is_quick and known.tensors) or known.has_hooks:
            return None
        leaves, structure = tree_flatten(inputs)
        tensors = [each for each in leaves if type(each) is Tensor and not each.is_nested]
        plain = [each for each in leaves if isinstance(each, PLAIN)]
        if not tensors or len(tensors) + len(plain) < len(leaves):
            return None
        shapes = tuple((each.shape, each.dtype, each.requires_grad) for each in tensors)
        if trains:
            return shapes, str(structure)
        if module.training or any(each.training for each in known.inner):
            return None
        if not all(each.layout == torch.strided and has_storage(each) for each in tensors):
            return None
        # private, but the only count of a tensor's writes
        version = sum(each._version for each in known.tensors if not each.is_inference())
        if version != known.version:
            known.version = version
            known.outputs.clear()
        precision = torch.is_autocast_enabled(tensors[0].device.type)
        return shapes, str(structure), *plain, precision, digest_tensors(*tensors)

    def _remember(self, known: _Module, key: Hashable, output: Any, trains: bool) -> None:
        leaves, structure = tree_flatten(output)
        size = sum(each.nbytes for each in leaves if isinstance(each, Tensor))
        is_first = trains and not known.outputs  # which most scripts need for all their steps
        if not is_first and (self._bytes + size > ROOM or not (trains or _are_plain(leaves))):
            return
        self._bytes += size
        copies = [
            each.detach().clone().requires_grad_(each.requires_grad)
            if isinstance(each, Tensor)
            else each
            for each in leaves
        ]
        known.outputs[key] = copies, structure


def _are_plain(values: Sequence[Any]) -> bool:
    """Return whether these are numbers, texts, and tensors that need no gradients."""
    return all(
        not e.requires_grad if isinstance(e, Tensor) else isinstance(e, PLAIN) for e in values
    )


@contextmanager
def _keeping_statistics(layers: Sequence[nn.Module]) -> Iterator[None]:
    """Let the norm layers use their running statistics during the block, and not change them."""
    norms = [e for e in layers if e.training and getattr(e, "running_mean", None) is not None]
    for each in norms:
        each.training = False
    try:
        yield
    finally:
        for each in norms:
            each.training = True
