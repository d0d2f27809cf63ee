"""Attach to the Trainer of Lightning, from the package `lightning` or `pytorch_lightning`."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from importlib import import_module
from types import FrameType
from typing import Any
from unittest.mock import patch

from torch.utils.data import DataLoader

from decent.errors import TaskError
from decent.files.run_folder import RunFolder
from decent.integrations import lightning_callbacks as callbacks
from decent.integrations.attached.data import Share, with_batches
from decent.integrations.attached.loops import present_lines
from decent.integrations.attached.training import Plan, Training, announce, is_first_here
from decent.runtime.training.sharding import length_or_none, shard
from decent.runtime.world import here

ONE_PROCESS = {"strategy": "auto", "devices": 1, "num_nodes": 1, "sync_batchnorm": False}
"""arguments of a Trainer that starts no further processes"""


def create(original: Callable[..., None], trainer: Any, *arguments: Any, **options: Any) -> None:
    """Call `Trainer.__init__` for a single process."""
    ignored = [
        name
        for name, value in ONE_PROCESS.items()
        if options.get(name, value) not in (value, "auto") and not _is_one_device(options[name])
    ]
    if ignored:
        names = ", ".join(f"{name}={options[name]!r}" for name in ignored)
        print(f"each worker of decent is one process, so Lightning's {names} is ignored")
    options |= {name: ONE_PROCESS[name] for name in ignored}
    if options.get("devices", "auto") == "auto":
        options["devices"] = 1
    original(trainer, *arguments, **options)


def _is_one_device(value: Any) -> bool:
    return isinstance(value, list | tuple) and len(value) == 1


def fit(original: Callable[..., None], trainer: Any, *arguments: Any, **options: Any) -> None:
    """Call `Trainer.fit` so that it takes part in the run. That is not done for the trials of a
    Tuner, or if it has decent's callback."""
    trainer.callbacks = [each for each in trainer.callbacks if not isinstance(each, _Hooks)]
    is_trial = any(getattr(each, "_early_exit", False) for each in trainer.callbacks)
    if is_trial or any(isinstance(each, callbacks.Evaluations) for each in trainer.callbacks):
        return original(trainer, *arguments, **options)
    base = next(
        each for each in type(trainer).__mro__ if each.__module__.endswith(".trainer.trainer")
    )
    package = sys.modules[base.__module__.removesuffix(".trainer.trainer")]
    if not is_first_here():
        _write_elsewhere(trainer, package.__name__)
    hooks = type("Gossip", (_Hooks, package.Callback), {})(trainer)
    trainer.callbacks.append(hooks)
    with ExitStack() as changes:
        hooks.replace_methods(changes)
        original(trainer, *arguments, **options)


def _write_elsewhere(trainer: Any, package: str) -> None:
    """Leave the script's folders and loggers to the first worker of this machine."""
    world = here()
    assert world.folder is not None
    folder = RunFolder(world.folder).worker(world.me).path / "lightning"
    if trainer.loggers:
        trainer.loggers = [import_module(f"{package}.loggers.logger").DummyLogger()]
    trainer._default_root_dir = str(folder)
    for number, checkpoints in enumerate(trainer.checkpoint_callbacks):
        checkpoints.dirpath = str(folder.resolve() / f"checkpoints-{number}")


def _combined_loaders(frame: FrameType) -> list[Any]:
    """Return all loaders for training, if this is the function in which Lightning prepares them."""
    return getattr(frame.f_locals.get("combined_loader"), "flattened", [])


class _Hooks(callbacks.Evaluations):
    """The methods of a callback that lets `trainer` read this worker's batches."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._share: Share | None = None
        self._training: Training | None = None
        self._has_fixed_shares = False
        self._steps = 0
        self._validates_after: float | None = None  # batches, while another number is set

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy of the Trainer does not take part in the run."""
        return type(self).__bases__[1], ()

    def replace_methods(self, changes: ExitStack) -> None:
        """Divide the loaders for training, until `changes` is closed."""
        trainer = self._trainer
        process = trainer.strategy.process_dataloader
        loop = trainer.fit_loop.epoch_loop
        has_accumulated = loop._accumulated_batches_reached

        def divide(loader: Any) -> Any:
            return self._divide(process(loader)) if trainer.training else process(loader)

        def must_step() -> bool:
            is_last = self._share and self._training and self._training.is_last_batch
            return bool(has_accumulated() or is_last)

        changes.enter_context(patch.object(trainer.strategy, "process_dataloader", divide))
        changes.enter_context(patch.object(loop, "_accumulated_batches_reached", must_step))
        trainer.fit_loop._combined_loader = None  # of an earlier call of `fit`

    def _divide(self, loader: Any) -> Any:
        """Return what the Trainer reads in the place of `loader`."""
        trainer = self._trainer
        combined = next(filter(None, map(_combined_loaders, present_lines())), [loader])
        limit = trainer.limit_train_batches
        is_whole = isinstance(limit, float) and limit == 1 and not trainer.overfit_batches
        is_only = len(combined) == 1 and not trainer.reload_dataloaders_every_n_epochs
        is_plain = isinstance(loader, DataLoader) and length_or_none(loader)
        if is_whole and is_only and is_plain and self._training is None:
            self._share = Share(loader)
            return with_batches(loader, self._batches)
        with suppress(TaskError):  # it has a sampler of its own
            loader = shard(loader)
            self._has_fixed_shares = True
        return loader

    def _batches(self) -> Iterator[Any]:
        assert self._training is not None
        yield from self._training.batches()

    def on_train_start(self, trainer: Any, module: Any) -> None:
        callbacks.move_behind_averaging(self, trainer)
        steps = trainer.estimated_stepping_batches
        in_epoch = trainer.num_training_batches / trainer.accumulate_grad_batches
        epochs = max(0, trainer.max_epochs or 0)
        if self._share is None or in_epoch == math.inf or steps != epochs * math.ceil(in_epoch):
            epochs = 0
        plan = Plan(
            steps=int(steps) if 0 < steps < math.inf else None,
            epochs=epochs,
            accumulated=trainer.accumulate_grad_batches,
            done=trainer.fit_loop.epoch_loop._batches_that_stepped,
        )
        announce("the Trainer of Lightning", plan, bool(self._share or self._has_fixed_shares))
        self._training = Training(module, trainer.optimizers, plan, self._share)
        self.gossip = self._training.gossip
        schedulers = [each.scheduler for each in trainer.lr_scheduler_configs]
        self.gossip.keep(**{f"scheduler_{k}": each for k, each in enumerate(schedulers)})
        if self.gossip.steps > plan.done and in_epoch < math.inf:  # it has resumed, or joined
            complete = (self.gossip.steps - plan.done) // math.ceil(in_epoch)
            callbacks.skip_epochs(trainer, complete)
        self._steps = trainer.global_step
        trainer.should_stop |= self._training.is_over

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, *_: Any) -> None:
        training = self._training
        if training is None or training.is_merged:
            return
        if trainer.global_step > self._steps:
            self._steps = trainer.global_step
            training.step(outputs.get("loss") if isinstance(outputs, dict) else outputs)
        training.look_ahead()
        if training.has_pass_ended:
            self._end_epoch()
        if training.is_over:
            trainer.should_stop = True
            if not callbacks.averages_weights(trainer):  # their result comes at the end
                training.merge()

    def _end_epoch(self) -> None:
        """Let the Trainer do what it does after the last batch, although it has expected more."""
        trainer = self._trainer
        loop = trainer.fit_loop.epoch_loop
        if loop._num_ready_batches_reached():
            return
        loop.batch_progress.is_last_batch = True
        loop.update_lr_schedulers("epoch", update_plateau_schedulers=False)
        if isinstance(trainer.val_check_interval, float):  # a share of the epoch
            self._validates_after = trainer.val_check_batch
            trainer.val_check_batch = 1

    def on_train_epoch_end(self, trainer: Any, module: Any) -> None:
        if self._validates_after is not None:
            trainer.val_check_batch = self._validates_after
            self._validates_after = None
        training = self._training
        is_last = trainer.current_epoch + 1 == trainer.max_epochs
        if is_last and training is not None and training.has_samples_left:
            trainer.fit_loop.max_epochs += 1

    def on_train_end(self, trainer: Any, module: Any) -> None:
        if self._training is not None and not self._training.is_merged:
            self._training.merge()
            callbacks.replace_averages(trainer, module)
