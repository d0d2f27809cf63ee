"""Patch torch, to observe a script's optimizers, losses, loaders and models."""

import gc
import os
import sys
import tempfile
from collections.abc import Iterator
from functools import partial, wraps
from typing import Any

import torch
from torch import Tensor, distributed, nn
from torch._dynamo import OptimizedModule, maybe_mark_dynamic
from torch.amp import GradScaler
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader, DistributedSampler

from decent.runtime.shared import script_log
from decent.runtime.shared.patching import replace_attribute, wrap_attribute
from decent.runtime.world import here
from decent.user_scripts import main_process
from decent.user_scripts.fast_forward.past import observe_reads
from decent.user_scripts.script import ScriptObserver
from decent.user_scripts.step_size import note_overflow

ROOTED = "broadcast broadcast_object_list gather gather_object scatter scatter_object_list"
"""functions of torch.distributed in which rank 0 has a part of its own"""


def override_unless_main(script: ScriptObserver, kind: type, name: str, value: Any) -> None:
    """Let a method or property return `value`, except in the main process."""

    def override(original: Any) -> Any:
        is_property = isinstance(original, property)
        function = original.fget if is_property else original

        @wraps(function)
        def answer(*arguments: Any, **options: Any) -> Any:
            return function(*arguments, **options) if script.has_own_gossip else value

        return property(answer) if is_property else answer

    # The main process has to notice a missing name too.
    is_main = main_process.is_main()
    replace_attribute(kind, name, lambda original: original if is_main else override(original))


def install_hooks(script: ScriptObserver) -> None:
    """Tell `script` what happens with optimizers, losses, loaders and models from now on."""
    _observe_optimizers(script)
    _observe_losses(script)
    _observe_models(script)
    script_log.receiver = script.on_log
    observe_reads(script.past.on_read)
    _observe_caught_errors(script)
    _compile_for_any_batch_size(script)
    wrap_attribute(DataLoader, "__iter__", script.on_loader_pass)
    # private, but subclasses that keep one iterator call it, as that of ultralytics does
    wrap_attribute(DataLoader, "_get_iterator", script.on_loader_pass)
    if distributed.is_available():
        wrap_attribute(
            distributed, "init_process_group", partial(_init_single_process_group, script)
        )
        wrap_attribute(DistributedSampler, "__init__", partial(_init_unsharded_sampler, script))
        wrap_attribute(distributed, "get_rank", partial(_get_rank, script))
        wrap_attribute(distributed, "barrier", partial(_barrier, script))
        for name in ROOTED.split():
            wrap_attribute(distributed, name, partial(_call_as_rank_zero, script))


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
        note_overflow(optimizer)
        return script.on_step(optimizer, call, closure)

    def evaluate(original: Any, optimizer: Any) -> Any:
        script.before_eval_or_save(None, saves=True)
        return original(optimizer)

    def scaled_step(original: Any, scaler: Any, optimizer: Any, *more: Any, **options: Any) -> Any:
        before = script.steps_made
        result = original(scaler, optimizer, *more, **options)
        if script.steps_made == before:
            note_overflow(optimizer, is_skipped=True)
            script.on_skipped_step(optimizer)
        return result

    def update(original: Any, scaler: Any, new_scale: Any = None) -> None:
        keeps_scale = new_scale is None and script.repeats_quickly  # zeros would never overflow
        original(scaler, scaler.get_scale() if keeps_scale else new_scale)

    def watch(original: Any, scheduler: Any, metrics: Any, *more: Any, **options: Any) -> Any:
        if script.is_fast_forwarding:
            return None
        return original(scheduler, script.mean_over_workers(float(metrics)), *more, **options)

    wrap_attribute(Optimizer, "__init__", create)
    wrap_attribute(ReduceLROnPlateau, "step", watch)
    wrap_attribute(GradScaler, "step", scaled_step)
    wrap_attribute(GradScaler, "update", update)


def _observe_losses(script: ScriptObserver) -> None:
    def backward(
        original: Any, tensors: Any, grad_tensors: Any = None, *more: Any, **options: Any
    ) -> None:
        if script.skip_backward():
            return
        # Later calls with gradients of their own continue the backward pass of a loss.
        is_first = script.is_observed and script.backward.calls_on_batch == 0
        loss = _as_one_loss(tensors, grad_tensors) if grad_tensors is None or is_first else None
        if loss is None:
            original(tensors, grad_tensors, *more, **options)
            return

        def call(factor: float) -> None:
            original(loss, None if factor == 1 else torch.full_like(loss, factor), *more, **options)

        script.on_backward(loss, call)

    def grad(original: Any, outputs: Any, inputs: Any, *more: Any, **options: Any) -> Any:
        # With further arguments, as in a gradient penalty, the result becomes a part of the loss.
        is_plain = script.is_observed and not more and options.keys() <= {"allow_unused"}
        if is_plain and isinstance(inputs, Iterator | list | tuple):
            inputs = [*inputs]
            loss = _as_one_loss(outputs, None)
            if loss is not None and all(type(each) is nn.Parameter for each in inputs):
                return script.on_backward(
                    loss,
                    lambda factor: original(loss, inputs, torch.full_like(loss, factor), **options),
                )
        return original(outputs, inputs, *more, **options)

    def scale(original: Any, scaler: Any, outputs: Any) -> Any:
        script.on_loss_scaling(scaler, outputs)
        return original(scaler, outputs)

    def clip(original: Any, parameters: Any, max_norm: float, *more: Any, **options: Any) -> Any:
        if script.repeats_quickly:  # all gradients are zero
            return torch.zeros(())
        limit = script.norm_factor() * float(max_norm)
        return original(parameters, limit, *more, **options) / script.norm_factor(for_limit=False)

    def clip_with_norm(
        original: Any, parameters: Any, max_norm: float, *more: Any, **options: Any
    ) -> None:
        original(parameters, float(max_norm) * script.norm_factor(), *more, **options)

    def clip_values(
        original: Any, parameters: Any, clip_value: float, *more: Any, **options: Any
    ) -> None:
        original(parameters, float(clip_value) * script.norm_factor(), *more, **options)

    for module in (nn.utils, nn.utils.clip_grad):
        wrap_attribute(module, "clip_grad_norm_", clip)
        wrap_attribute(module, "clip_grad_value_", clip_values)
    wrap_attribute(nn.utils, "clip_grads_with_norm_", clip_with_norm)  # as Accelerate clips
    wrap_attribute(torch.autograd, "backward", backward)
    wrap_attribute(torch.autograd, "grad", grad)
    wrap_attribute(GradScaler, "scale", scale)


def _as_one_loss(tensors: Any, gradients: Any) -> Tensor | None:
    """Return the scalar that has the gradient of `torch.autograd.backward(tensors, gradients)`."""
    if not isinstance(tensors, list | tuple):
        tensors = [tensors]
    if not isinstance(gradients, list | tuple):
        gradients = [gradients] * len(tensors)
    terms = []
    for tensor, gradient in zip(tensors, gradients, strict=True):
        if not (isinstance(tensor, Tensor) and tensor.requires_grad and tensor.is_floating_point()):
            return None
        if gradient is None and tensor.numel() != 1:
            return None
        terms.append(tensor if gradient is None else (tensor * gradient.detach()).sum())
    loss = sum(terms[1:], terms[0]) if terms else None
    return loss if loss is not None and loss.requires_grad else None


def _observe_caught_errors(script: ScriptObserver) -> None:
    def create(original: Any, error: BaseException, *arguments: Any) -> None:
        original(error, *arguments)
        script.on_error(error)

    def collect(original: Any, *arguments: Any, **options: Any) -> Any:
        script.on_error(sys.exception())
        return original(*arguments, **options)

    wrap_attribute(torch.OutOfMemoryError, "__init__", create)
    wrap_attribute(gc, "collect", collect)  # for a plain RuntimeError: its handler frees memory


def _observe_models(script: ScriptObserver) -> None:
    def train(original: Any, module: nn.Module, mode: bool = True) -> Any:
        if not mode:
            script.before_eval_or_save(module, saves=False)
        return original(module, mode)

    def save(original: Any, obj: Any, *arguments: Any, **options: Any) -> Any:
        training = script.lifecycle.training
        if isinstance(obj, nn.Module):
            script.before_eval_or_save(obj, saves=True)
        elif training is not None and training.averaging.is_saved:  # as of each step's state
            script.before_eval_or_save(None, saves=True)
        return original(obj, *arguments, **options)

    def convert(original: Any, module: nn.Module, function: Any, *more: Any, **options: Any) -> Any:
        first = None if torch.compiler.is_compiling() else next(module.parameters(), None)
        if type(first) is nn.Parameter and script.lifecycle.training is not None:
            probe = function(first.new_empty(0))
            if (probe.dtype, probe.device) != (first.dtype, first.device):
                script.before_eval_or_save(module, saves=True)
        return original(module, function, *more, **options)

    def load(original: Any, *arguments: Any, **options: Any) -> Any:
        result = save(original, *arguments, **options)
        script.lifecycle.compare_with_merged()  # the model may be freed before the script ends
        return result

    def collect(original: Any, *arguments: Any, **options: Any) -> Any:
        found = original(*arguments, **options)
        script.free_deleted_model()
        return found

    register_module_parameter_registration_hook(lambda *_: script.free_deleted_model())
    wrap_attribute(gc, "collect", collect)
    wrap_attribute(nn.Module, "train", train)
    wrap_attribute(nn.Module, "state_dict", save)
    wrap_attribute(nn.Module, "load_state_dict", load)
    wrap_attribute(nn.Module, "__getstate__", save)  # for a copy or a pickle
    wrap_attribute(nn.Module, "_apply", convert)  # private, but to(), cpu() and the like call it
    wrap_attribute(torch, "save", save)


def _compile_for_any_batch_size(script: ScriptObserver) -> None:
    """Let a model that is compiled on the first, whole batch also run on parts.

    torch has only private names for this. tests/attached/test_overlap.py checks them.
    """

    def call(original: Any, module: Any, /, *arguments: Any, **options: Any) -> Any:
        size = None if torch.compiler.is_compiling() else script.size_that_may_shrink
        if size and getattr(module.dynamo_ctx, "_dynamic", False) is None:  # not set by the script
            for each in tree_leaves((arguments, options)):
                if type(each) is Tensor and not each.is_nested and each.shape[:1] == (size,):
                    maybe_mark_dynamic(each, 0)
        return original(module, *arguments, **options)

    wrap_attribute(OptimizedModule, "__call__", call)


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


def _get_rank(script: ScriptObserver, original: Any, group: Any = None) -> Any:
    rank = original(group)
    if group is not None or script.has_own_gossip:  # torch itself names the group
        return rank
    main_process.note_question()
    return main_process.shown_rank()


def _barrier(script: ScriptObserver, original: Any, *arguments: Any, **options: Any) -> Any:
    if script.is_observed:
        script.wait_for_main("barrier of torch")
    return original(*arguments, **options)


def _call_as_rank_zero(script: ScriptObserver, original: Any, *given: Any, **options: Any) -> Any:
    world = here()
    if script.is_observed and (not world.phases or (len(world.phases) == 1 and world.is_training)):
        main_process.restart_as_first()
    return original(*given, **options)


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
