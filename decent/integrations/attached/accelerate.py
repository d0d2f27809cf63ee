"""Attach to a script that gives its model, optimizer and loader to `Accelerator.prepare`.

The loop is the script's own. Training begins with its first batch, and `loops` tells how long it
will be. The models are merged after the last step; at the latest, when the script has left its loop
and uses the model or the Accelerator.
"""

from __future__ import annotations

import atexit
import math
import re
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial, wraps
from types import MethodType
from typing import Any
from unittest.mock import patch

import torch
from accelerate.optimizer import AcceleratedOptimizer
from accelerate.scheduler import AcceleratedScheduler
from accelerate.state import PartialState
from accelerate.utils import send_to_device
from torch import nn
from torch.utils.data import DataLoader, RandomSampler

from decent.integrations.attached.data import Share, with_batches
from decent.integrations.attached.loops import Lines, Loop, present_lines, present_loops
from decent.integrations.attached.training import Plan, Training, announce, is_first_here
from decent.runtime.training.preparing import after_first
from decent.runtime.world import here

USES_OF_RESULT = ("unwrap_model", "save_model", "save_state", "save")
"""methods of an Accelerator that a script may call after its training"""
SAVED_BEFORE = (
    "the script has not saved its model after the training, so its own folder does not have the "
    "merged model. That is in the run folder"
)


def create(original: Callable[..., None], accelerator: Any, *given: Any, **options: Any) -> None:
    """Call `Accelerator.__init__`, and watch what the script prepares. The Accelerator of a Trainer
    of transformers is left to that."""
    original(accelerator, *given, **options)
    trainer = getattr(sys.modules.get("transformers.trainer"), "Trainer", ())
    if any(isinstance(frame.f_locals.get("self"), trainer) for frame in present_lines()):
        return
    if not is_first_here():
        PartialState.is_main_process = PartialState.is_local_main_process = False
    _Attached(accelerator)


class _Attached:
    """Follows the script that uses `accelerator`."""

    def __init__(self, accelerator: Any) -> None:
        self._accelerator = accelerator
        self._prepared: list[Any] = []
        """models, optimizers, schedulers and loaders"""
        self._prepared_at: Lines = {}
        self._run: _Run | None = None
        accelerator.prepare = partial(self._prepare, accelerator.prepare)
        accelerator.backward = partial(self._backward, accelerator.backward)
        accelerator.wait_for_everyone = self._wait_for_everyone
        accelerator.end_training = _after(self._merge_at_end, accelerator.end_training)
        for name in USES_OF_RESULT:
            setattr(accelerator, name, _after(self._merge_if_over, getattr(accelerator, name)))

    def _all(self, kind: type) -> list[Any]:
        return [each for each in self._prepared if isinstance(each, kind)]

    def _prepare(self, prepare: Callable[..., Any], *objects: Any, **options: Any) -> Any:
        self._merge_if_over()
        has_optimizer = any(isinstance(each, torch.optim.Optimizer) for each in objects)
        if has_optimizer and self._run is not None and self._run.training.is_merged:
            self._run = None  # the script begins another training
            self._prepared = [*self._all(nn.Module), *self._all(DataLoader)]
        if has_optimizer:
            self._prepared_at = present_lines()
        prepared = prepare(*objects, **options)
        results = [*map(self._watch, prepared if len(objects) > 1 else [prepared])]
        return tuple(results) if len(objects) > 1 else results[0]

    def _watch(self, prepared: Any) -> Any:
        """Return what the script gets in the place of a `prepared` object."""
        if hasattr(prepared, "decent_watches") or any(prepared is each for each in self._prepared):
            return prepared
        self._prepared.append(prepared)
        if isinstance(prepared, AcceleratedOptimizer):
            prepared.step = MethodType(self._watched(type(prepared).step), prepared)
        elif hasattr(prepared, "base_dataloader"):
            watched = with_batches(prepared, partial(self._batches, prepared))
            watched.decent_watches = True
            return watched
        return prepared

    # what the script does

    def _batches(self, loader: Any) -> Iterator[Any]:
        self._merge_if_over()
        loops = present_loops(self._prepared_at)
        if not self._is_training(loader, loops):
            yield from loader
            return
        if self._run is None or self._run.is_exceeded:
            self._begin(loops, loader)
        assert self._run is not None
        yield from self._run.batches()

    def _is_training(self, loader: Any, loops: list[Loop]) -> bool:
        """Return whether the script will train on the pass over `loader` that it begins now."""
        models = self._trained_models()
        if not (loops and models and torch.is_grad_enabled()):
            return False
        run = self._run
        if run is not None and not run.has_left_loop:
            is_same_loop = bool(run.loops) and loops[0].node is run.loops[0].node
            return run.loader is loader and (is_same_loop or loops[0].computes_gradients)
        if loops[0].computes_gradients or run is not None:
            return loops[0].computes_gradients
        loaders = self._all(DataLoader)
        likeliest = next(filter(_shuffles, loaders), loaders[0])
        calls_helper = not any(each.has_backward for each in loops)
        return loader is likeliest and calls_helper and any(each.training for each in models)

    def _backward(self, backward: Callable[..., Any], loss: Any, **options: Any) -> Any:
        if self._run is not None:
            self._run.loss = loss.detach()
        return backward(loss, **options)

    def _watched(self, step: Callable[..., Any]) -> Callable[..., Any]:
        """Return a function for the method `step` of an optimizer: schedulers expect a method."""

        @wraps(step)
        def watched(*arguments: Any, **options: Any) -> Any:
            return self._step(step, *arguments, **options)

        return watched

    def _step(self, step: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        """Make a step of an optimizer, which does nothing while gradients are accumulated."""
        if not self._accelerator.sync_gradients:
            return step(*arguments, **options)
        if self._run is None or self._run.is_exceeded:
            if not self._trained_models():
                return step(*arguments, **options)
            self._begin(present_loops(self._prepared_at), None)
        assert self._run is not None
        result = None if self._run.training.is_merged else step(*arguments, **options)
        self._run.on_step()
        return result

    def _wait_for_everyone(self) -> None:
        self._merge_if_over()
        with after_first():
            pass

    def _merge_if_over(self) -> None:
        if self._run is not None:
            self._run.merge_if_over()

    def _merge_at_end(self) -> None:
        if self._run is not None:
            self._run.merge_at_end()

    # the start

    def _trained_models(self) -> list[nn.Module]:
        """Return the prepared models that have parameters in a prepared optimizer."""
        groups = [group for each in self._all(AcceleratedOptimizer) for group in each.param_groups]
        trained = {id(each) for group in groups for each in group["params"]}
        return [
            model
            for model in self._all(nn.Module)
            if any(id(each) in trained for each in model.parameters())
        ]

    def _begin(self, loops: list[Loop], loader: Any) -> None:
        """Begin to train in these `loops`, on a prepared `loader` or on other data."""
        models = [getattr(each, "_orig_mod", each) for each in self._trained_models()]
        model = models[0] if len(models) == 1 else nn.ModuleList(models)
        share = None if loader is None else Share(loader.base_dataloader)
        accumulated = self._accelerator.gradient_accumulation_steps
        plan = read_plan(loops, share.length if share else None, accumulated)
        announce("Accelerator.prepare", plan, share is not None)
        training = Training(model, self._all(AcceleratedOptimizer), plan, share)
        training.has_fixed_passes = plan.counts_steps
        schedulers = [each.scheduler for each in self._all(AcceleratedScheduler)]
        training.gossip.keep(**{f"scheduler_{k}": each for k, each in enumerate(schedulers)})
        self._run = _Run(training, loops, loader)


class _Run:
    """A `training` in the script's `loops`, on its `loader` if that is prepared."""

    def __init__(self, training: Training, loops: list[Loop], loader: Any) -> None:
        self.training = training
        self.loops = loops
        self.loader = loader
        self.loss: torch.Tensor | None = None
        self._steps = training.plan.done  # as the script counts them
        self._has_stepped = False  # since the latest batch
        self._thread = threading.current_thread()
        self._is_busy = False
        self._passes_left = _epochs_left(loops)
        self._changes = ExitStack()
        for owner, name in ((nn.Module, "state_dict"), (nn.Module, "train"), (torch, "save")):
            watched = _after(self.merge_if_over, getattr(owner, name))
            self._changes.enter_context(patch.object(owner, name, watched))
        atexit.register(self.merge_at_end)

    @property
    def is_exceeded(self) -> bool:
        """True if the script has made all steps that it was expected to, and the merge is done."""
        if not self.training.is_merged:
            return False
        has_ended = not self.loops or self.loops[-1].has_ended
        return has_ended or self._steps >= (self.training.plan.steps or 0)

    def batches(self) -> Iterator[Any]:
        """Yield the batches of one pass, like the prepared loader."""
        loader = self.loader
        training = self.training
        if training.is_merged:
            if self._passes_left is None:  # the script continues until it has counted its steps
                yield from loader
            return
        self._count_step()  # if the script has left the last pass early
        device = getattr(loader, "device", PartialState().device)  # that of a stream has none
        loader.begin()
        try:
            for batch in training.batches():
                loader.end_of_dataloader = training.is_last_batch
                yield batch if device is None else send_to_device(batch, device)
                self._count_step()
        finally:
            loader.end()
        if self._passes_left is not None:
            self._passes_left -= 1
        if training.is_over or self._passes_left == 0:
            self._merge()

    def on_step(self) -> None:
        """Note that an optimizer has stepped. Others may follow for the same batch."""
        if self.training.is_merged:
            self._steps += 1
            return
        self._has_stepped = True
        if self.loader is None:
            self._count_step()

    def _count_step(self) -> None:
        if not self._has_stepped:
            return
        self._has_stepped = False
        self._steps += 1
        self._is_busy = True  # decent itself uses the methods that are watched
        try:
            self.training.step(self.loss)
        finally:
            self._is_busy = False
        if self.training.is_over:
            self._merge()

    def merge_if_over(self) -> None:
        """Merge if the script has made its last step, or has left its loop without an error."""
        is_script = threading.current_thread() is self._thread and not self._is_busy
        if not is_script or self.training.is_merged or here().stop.asked:
            return
        is_last = self._has_stepped and self._steps + 1 == self.training.plan.steps
        if (is_last and self.training.plan.counts_steps) or self.has_left_loop:
            self._merge()

    @property
    def has_left_loop(self) -> bool:
        """True if the script has left its loop, and not by an error."""
        return bool(self.loops) and self.loops[-1].has_ended and sys.exception() is None

    def _merge(self) -> None:
        self._changes.close()
        self._count_step()
        self.training.merge()

    def merge_at_end(self) -> None:
        """Merge because the script ends, unless that has happened or the script has failed."""
        error = sys.exception()
        has_failed = bool(error.code) if isinstance(error, SystemExit) else error is not None
        if not (self.training.is_merged or has_failed or here().stop.asked):
            self.training.gossip.note(notices=[SAVED_BEFORE])
            self._merge()


def read_plan(loops: list[Loop], batches: int | None, accumulated: int) -> Plan:
    """Return the plan of a script in these `loops`, whose loader has so many `batches`."""
    limit = next(filter(None, (each.limit(loops) for each in loops)), None)
    done, last = limit or (0, None)
    if loops and not loops[0].asks_for_item:
        rounds = loops[0].rounds_left() if len(loops) == 1 else None
        return Plan(last or (rounds and math.ceil(rounds / accumulated)), 0, accumulated, done)
    epochs = _epochs_left(loops)
    if not (epochs and batches):
        return Plan(last, 0, accumulated, done)
    in_epoch = math.ceil(batches / accumulated)
    epochs += done // in_epoch
    steps = epochs * in_epoch
    if last is not None and (last < steps or _is_argument(last)):
        return Plan(min(last, steps), 0, accumulated, done)
    return Plan(steps, epochs, accumulated, done)


def _epochs_left(loops: list[Loop]) -> int | None:
    """Return how many passes over its loader a script will make; None if that is unknown."""
    if not loops or not loops[0].asks_for_item:
        return None
    rounds = [each.rounds_left() for each in loops[1:]]
    return None if None in rounds else math.prod(filter(None, rounds))


def _is_argument(steps: int) -> bool:
    """Return whether the command line has this number as a limit of the steps. Scripts also compute
    one from their epochs."""
    pattern = rf"(max|train|total|num)\w*[-_](step|iter)\w*[ =]{steps}\b"
    return bool(re.search(pattern, " ".join(sys.argv).replace("-", "_")))


def _shuffles(loader: Any) -> bool:
    return isinstance(getattr(loader.batch_sampler, "sampler", None), RandomSampler)


def _after(first: Callable[[], None], function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that calls `first`, and then `function`."""

    @wraps(function)
    def both(*arguments: Any, **options: Any) -> Any:
        first()
        return function(*arguments, **options)

    return both
