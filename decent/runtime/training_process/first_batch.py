"""Hash a worker's first batch, to detect that several workers train on the same data.

The model belongs to the script, and a hook on it would break copies, pickles and compiled graphs.
So the digest is of the last batch that a DataLoader returned before the first optimizer step. If a
script has no DataLoader, it is of the gradients in that step: all workers begin with the same
parameters, so only the same data gives the same gradients.
"""

import hashlib
from collections.abc import Iterable, Iterator, Mapping
from operator import length_hint
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.data import dataloader

from decent.errors import ModelError
from decent.model.memory import local_shard

BATCH_VALUES = 1 << 16
"""values of each tensor that the digest of a batch depends on"""
GRADIENT_VALUES = 1 << 10
"""values of each gradient that its digest depends on; fewer, as there are many gradients"""
Batches: Any = dataloader._BaseDataLoaderIter
"""what iterates over a DataLoader of any kind"""


class FirstBatch:
    """Hashes the first training batch, to detect workers that all train on the same batch."""

    def __init__(self, model: nn.Module) -> None:
        self.batches = 0
        """in a pass over that batch's loader; 0 if that is not known"""
        self._model = model
        self._batch: Any = None
        self._digest: str | None = None
        self._handle = register_optimizer_step_pre_hook(self._before_step)
        self._next = Batches.__next__
        self._watched_next = self._wrap_next_batch(self._next)
        Batches.__next__ = self._watched_next

    def close(self) -> str:
        """Stop watching; return the digest, which is empty if nothing is known."""
        self._handle.remove()
        if Batches.__next__ is self._watched_next:  # otherwise another one was put around it
            Batches.__next__ = self._next
        self._batch = None
        self._digest = self._digest or ""
        return self._digest

    def _wrap_next_batch(self, next_batch: Any) -> Any:
        def watched(batches: Any) -> Any:
            batch = next_batch(batches)
            if self._digest is None and self._model.training and torch.is_grad_enabled():
                self._batch = batch
                self.batches = length_hint(batches)
            return batch

        return watched

    def _before_step(self, optimizer: Optimizer, *_: Any) -> None:
        if torch.compiler.is_compiling() or is_capturing_cuda_graph():
            return  # what is read here would become part of the script's graph
        if self._digest is None:
            self._digest = batch_digest(self._batch) or _gradient_digest(optimizer)
            self._batch = None


def is_capturing_cuda_graph() -> bool:
    """Return whether the script records a CUDA graph now."""
    initialised = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
    return initialised and torch.cuda.is_current_stream_capturing()


def refuse_step_in_cuda_graph() -> None:
    """Raise ModelError if a script without a `Gossip` records its optimizer's step in a graph."""
    if is_capturing_cuda_graph():
        raise ModelError(
            "the script records optimizer.step() in a CUDA graph, whose replays decent cannot see",
            remedy="train without the graph, or use Gossip and call gossip.step() after a replay",
        )


def batch_digest(values: Any, at_most: int = BATCH_VALUES) -> str:
    """Return a digest of all tensors in a batch; empty if there are none with readable values."""
    tensors = [
        each.detach().flatten()[:at_most] for each in _nested_tensors(values) if each.numel()
    ]
    if not tensors:
        return ""
    made = hashlib.blake2b(digest_size=8)
    for each in tensors:
        made.update(each.cpu().contiguous().view(torch.uint8).numpy().tobytes())
    return made.hexdigest()


def _gradient_digest(optimizer: Optimizer) -> str:
    """Return a digest of the gradients; empty if all are 0 or missing."""
    parameters: Iterable[Tensor] = (p for group in optimizer.param_groups for p in group["params"])
    found = [local_shard(each.grad) for each in parameters if each.grad is not None]
    gradients = [*_nested_tensors(found)]
    if not any(each.any() for each in gradients):
        return ""
    return batch_digest(gradients, GRADIENT_VALUES)


def _nested_tensors(value: Any) -> Iterator[Tensor]:
    """Yield the tensors in nested lists, tuples and dictionaries."""
    if isinstance(value, Tensor):
        if value.layout == torch.strided and not value.is_meta:
            yield value
    elif isinstance(value, Mapping):
        for each in value.values():
            yield from _nested_tensors(each)
    elif isinstance(value, (list, tuple)):
        for each in value:
            yield from _nested_tensors(each)
