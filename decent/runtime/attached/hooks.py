"""Patch torch, to observe a script's optimizers, losses, loaders and models."""

from __future__ import annotations

import gc
import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial, wraps
from typing import Any

import torch
from torch import Tensor, distributed, nn
from torch.amp import GradScaler
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.optim import Optimizer
from torch.utils.data import DataLoader, DistributedSampler

from decent.runtime.attached.main_process import is_main
from decent.runtime.attached.script import ScriptObserver


def wrap_attribute(owner: Any, name: str, replacement: Callable[..., Any]) -> None:
    """Patch `owner.name`, so that a call runs `replacement(original, *arguments)`."""
    original = getattr(owner, name)

    @wraps(original)
    def function(*arguments: Any, **options: Any) -> Any:
        return replacement(original, *arguments, **options)

    setattr(owner, name, function)


@contextmanager
def patched_method(owner: Any, name: str, replacement: Callable[..., Any]) -> Iterator[None]:
    """Patch a method of one object during the block; `replacement` gets the original first."""
    own = vars(owner).get(name)
    wrap_attribute(owner, name, replacement)
    try:
        yield
    finally:
        delattr(owner, name)
        if own is not None:
            setattr(owner, name, own)


def override_unless_main(
    script: ScriptObserver,
    kind: type,
    name: str,
    value: Any,
    unless: Callable[[], bool] = lambda: False,
) -> None:
    """Let a method or property return `value`, except in the main process, and `unless`."""
    if is_main():
        return
    original = getattr(kind, name)
    is_property = isinstance(original, property)
    function = original.fget if is_property else original

    @wraps(function)
    def answer(*arguments: Any, **options: Any) -> Any:
        return function(*arguments, **options) if script.has_own_gossip or unless() else value

    setattr(kind, name, property(answer) if is_property else answer)


def install_hooks(script: ScriptObserver) -> None:
    """Tell `script` what happens with optimizers, losses, loaders and models from now on."""
    _observe_optimizers(script)
    _observe_losses(script)
    _observe_models(script)
    wrap_attribute(DataLoader, "__iter__", lambda _, loader: script.on_loader_pass(loader))
    if distributed.is_available():
        wrap_attribute(
            distributed, "init_process_group", partial(_init_single_process_group, script)
        )
        wrap_attribute(DistributedSampler, "__init__", partial(_init_unsharded_sampler, script))


def _observe_optimizers(script: ScriptObserver) -> None:
    observed = set[type]()

    def create(original: Any, optimizer: Any, *arguments: Any, **options: Any) -> None:
        original(optimizer, *arguments, **options)
        script.on_new_optimizer(optimizer)
        kind = type(optimizer)
        if kind not in observed:
            observed.add(kind)
            wrap_attribute(kind, "step", step)
            if hasattr(kind, "eval"):  # a schedule-free optimizer changes the model there
                wrap_attribute(kind, "eval", evaluate)

    def step(original: Any, optimizer: Any, *arguments: Any, **options: Any) -> Any:
        closure = arguments[0] if arguments else options.get("closure")
        call = partial(original, optimizer, *arguments, **options)
        return script.on_step(optimizer, call, closure)

    def evaluate(original: Any, optimizer: Any) -> Any:
        script.before_eval_or_save(None, saves=True)
        return original(optimizer)

    def scaled_step(original: Any, scaler: Any, optimizer: Any, *more: Any, **options: Any) -> Any:
        before = script.steps_made
        result = original(scaler, optimizer, *more, **options)
        if script.steps_made == before:
            script.on_skipped_step(optimizer)
        return result

    wrap_attribute(Optimizer, "__init__", create)
    wrap_attribute(GradScaler, "step", scaled_step)


def _observe_losses(script: ScriptObserver) -> None:
    def backward(
        original: Any, loss: Tensor, gradient: Any = None, *more: Any, **options: Any
    ) -> Any:
        factor = script.on_backward(loss) if gradient is None else 1.0
        if factor != 1:
            gradient = torch.full_like(loss, factor)
        return original(loss, gradient, *more, **options)

    def scale(original: Any, scaler: Any, outputs: Any) -> Any:
        script.on_loss_scaling(outputs)
        return original(scaler, outputs)

    wrap_attribute(Tensor, "backward", backward)
    wrap_attribute(GradScaler, "scale", scale)


def _observe_models(script: ScriptObserver) -> None:
    def train(original: Any, module: nn.Module, mode: bool = True) -> Any:
        if not mode:
            script.before_eval_or_save(module, saves=False)
        return original(module, mode)

    def save(original: Any, obj: Any, *arguments: Any, **options: Any) -> Any:
        if isinstance(obj, nn.Module):
            script.before_eval_or_save(obj, saves=True)
        return original(obj, *arguments, **options)

    def collect(original: Any, *arguments: Any, **options: Any) -> Any:
        found = original(*arguments, **options)
        script.free_deleted_model()
        return found

    register_module_parameter_registration_hook(lambda *_: script.free_deleted_model())
    wrap_attribute(gc, "collect", collect)
    wrap_attribute(nn.Module, "train", train)
    wrap_attribute(nn.Module, "state_dict", save)
    wrap_attribute(nn.Module, "load_state_dict", save)
    wrap_attribute(torch, "save", save)


# A script that was written for torchrun does the job of one process.


def _init_single_process_group(
    script: ScriptObserver, original: Any, backend: Any = None, *arguments: Any, **options: Any
) -> Any:
    if not script.is_observed:
        return original(backend, *arguments, **options)
    stores: Any = distributed
    if hasattr(stores, "HashStore"):
        store = stores.HashStore()
    else:  # Windows
        descriptor, path = tempfile.mkstemp()
        os.close(descriptor)
        store = stores.FileStore(path, 1)  # which deletes the file at its end
    return original(backend, store=store, rank=0, world_size=1)


def _init_unsharded_sampler(
    script: ScriptObserver,
    original: Any,
    sampler: Any,
    dataset: Any,
    num_replicas: int | None = None,
    rank: int | None = None,
    *arguments: Any,
    **options: Any,
) -> None:
    if script.is_observed:
        num_replicas = 1
        rank = 0
    original(sampler, dataset, num_replicas, rank, *arguments, **options)
