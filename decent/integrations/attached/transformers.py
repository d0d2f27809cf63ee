"""Attach to the Trainer of transformers, on which TRL, LLaMA-Factory and axolotl are built."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

import torch
from accelerate.utils import send_to_device
from torch.utils.data import DataLoader, IterableDataset
from transformers.trainer_utils import has_length

from decent.integrations import transformers as callbacks
from decent.integrations.attached.data import Share, has_plain_sampler, with_batches
from decent.integrations.attached.training import Plan, Training, announce, is_first_here
from decent.runtime.training.preparing import after_first
from decent.runtime.training.sharding import shard


def train(original: Callable[..., Any], trainer: Any, *arguments: Any, **options: Any) -> Any:
    """Call `Trainer.train` so that it takes part in the run, unless it has decent's callback."""
    present = trainer.callback_handler.callbacks
    for earlier in [each for each in present if isinstance(each, _FixedShares | _Divided)]:
        present.remove(earlier)
    if any(isinstance(each, callbacks.Gossip) for each in present):
        return original(trainer, *arguments, **options)
    _prepare_output(trainer)
    with ExitStack() as changes:
        loader = trainer.get_train_dataloader()
        if _has_epochs_as_steps(trainer, loader):
            changes.enter_context(patch.object(trainer.args, "max_steps", -1))
        if _can_divide(loader) and not trainer.args.auto_find_batch_size:
            callback = _Divided(trainer, loader)
            callback.replace_methods(changes)
            present.insert(1, callback)  # before the progress bar, which shows its step
            output = original(trainer, *arguments, **options)
            corrected_loss = output.metrics["train_loss"]  # by `log_mean_loss`
            return output._replace(training_loss=corrected_loss)
        trainer.add_callback(_FixedShares(trainer, loader))
        if trainer.train_dataset is not None:
            own = shard(trainer.train_dataset)
            changes.enter_context(patch.object(trainer, "train_dataset", own))
        return original(trainer, *arguments, **options)


def _has_epochs_as_steps(trainer: Any, loader: Any) -> bool:
    """Return whether `max_steps` only repeats the epochs. axolotl estimates it from them, unless
    its user has given steps."""
    args = trainer.args
    is_axolotl = any(each.__module__.startswith("axolotl.") for each in type(trainer).__mro__)
    if not is_axolotl or not has_length(loader):
        return False
    steps = args.num_train_epochs * len(loader) / args.gradient_accumulation_steps
    return math.isclose(args.max_steps, steps, rel_tol=0.05, abs_tol=2 * args.num_train_epochs)


def _can_divide(loader: Any) -> bool:
    """Return whether the batches of a loader may be read in any order. Some trainers repeat them on
    purpose, such as that of GRPO."""
    base = getattr(loader, "base_dataloader", None)
    if not isinstance(base, DataLoader) or isinstance(base.dataset, IterableDataset):
        return False
    sampler = getattr(base.batch_sampler, "sampler", None)
    return has_plain_sampler(base) or type(sampler).__name__ == "LengthGroupedSampler"


def _prepare_output(trainer: Any) -> None:
    """Let only the first worker of a machine save, and the others wait until it has."""
    args = trainer.args
    if args.load_best_model_at_end:
        print("load_best_model_at_end is ignored: the result is the merged model", flush=True)
        trainer._load_best_model = lambda: None
    if not is_first_here():
        args.save_strategy = type(args.save_strategy)("no")
        args.push_to_hub = False
        type(args).should_save = False
        trainer.is_world_process_zero = lambda: False
    save_model = type(trainer).save_model

    def save_in_turn(*arguments: Any, **options: Any) -> Any:
        if options.get("_internal_call"):  # for a checkpoint
            return save_model(trainer, *arguments, **options)
        with after_first():
            return save_model(trainer, *arguments, **options)

    trainer.save_model = save_in_turn


class _FixedShares(callbacks.Gossip):
    """The callback for a data set that was divided before. It leaves the output folder as it is,
    and merges before the last evaluation and checkpoint."""

    def __init__(self, trainer: Any, loader: Any) -> None:
        args = trainer.args
        samples = 0  # in a batch
        if has_length(loader) and has_length(trainer.train_dataset):
            samples = math.ceil(len(trainer.train_dataset) / max(1, len(loader)))
        if samples > args.train_batch_size:  # the loader packs them
            super().__init__(batch_size=samples * args.gradient_accumulation_steps)
        else:
            super().__init__()
        self._name = type(trainer).__name__
        self._is_divided = trainer.train_dataset is not None

    def on_train_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        announce(self._name, Plan(state.max_steps), self._is_divided)
        super().on_train_begin(args, state, control, **given)

    def on_init_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Leave the output folder as it is."""

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        super().on_step_end(args, state, control)
        if control.should_training_stop:
            self.on_train_end(args, state, control)

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self.gossip is not None and not self.gossip.merged_among:
            super().on_train_end(args, state, control)


@dataclass(frozen=True)
class _WithSparePasses:
    """The `epochs` that a Trainer shows in its log. Its loop gets twice as many: a worker that
    takes over samples of others may need a further pass for them."""

    epochs: int

    def __index__(self) -> int:
        return 2 * self.epochs

    def __format__(self, specification: str) -> str:
        return format(self.epochs, specification)


class _Divided(callbacks.Evaluations):
    """The callback for a `trainer` whose `loader` decent reads in its place."""

    def __init__(self, trainer: Any, loader: Any) -> None:
        self._trainer = trainer
        self._loader = loader
        self._share = Share(loader.base_dataloader)
        self._training: Training
        self._batches_in_step = 1
        self._own_steps = 0

    def replace_methods(self, changes: ExitStack) -> None:
        """Let the Trainer read this worker's batches, until `changes` is closed."""
        trainer = self._trainer
        loader = with_batches(self._loader, self._batches)
        get_batches = trainer.get_batch_samples
        train_on = trainer.training_step
        plan = trainer.set_initial_training_values
        log = trainer.log

        # The Trainer steps after a complete group of batches, and a pass may end in the middle of
        # one. So the group is filled up with empty batches.
        def get_complete_group(batches: Any, count: int, *more: Any, **options: Any) -> Any:
            group, items = get_batches(batches, count, *more, **options)
            self._batches_in_step = len(group)
            return group + [{}] * (count - len(group)) if group else group, items

        def train_unless_empty(model: Any, batch: Any, *more: Any, **options: Any) -> Any:
            if isinstance(batch, dict) and not batch:
                return torch.zeros((), device=trainer.args.device)
            trainer.current_gradient_accumulation_steps = self._batches_in_step
            return train_on(model, batch, *more, **options)

        def plan_with_spare_passes(*given: Any, **options: Any) -> Any:
            epochs, *more = plan(*given, **options)
            return _WithSparePasses(epochs), *more

        # Older Trainers divide the sum of this worker's losses by the steps of all workers.
        def log_mean_loss(figures: dict[str, float], *more: Any, **options: Any) -> None:
            if "train_loss" in figures and not hasattr(trainer, "_initial_global_step"):
                figures["train_loss"] *= trainer.state.global_step / max(1, self._own_steps)
            log(figures, *more, **options)

        changes.enter_context(patch.object(trainer, "log", log_mean_loss))
        changes.enter_context(
            patch.object(trainer, "set_initial_training_values", plan_with_spare_passes)
        )
        changes.enter_context(patch.object(trainer, "get_train_dataloader", lambda: loader))
        changes.enter_context(patch.object(trainer, "get_batch_samples", get_complete_group))
        changes.enter_context(patch.object(trainer, "training_step", train_unless_empty))
        changes.enter_context(patch.object(trainer.args, "ignore_data_skip", True))

    def _batches(self) -> Iterator[Any]:
        for batch in self._training.batches():
            yield send_to_device(batch, self._trainer.args.device)

    def on_train_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        state.num_train_epochs = getattr(state.num_train_epochs, "epochs", state.num_train_epochs)
        epochs = 0 if args.max_steps > 0 else args.num_train_epochs
        plan = Plan(state.max_steps, epochs, args.gradient_accumulation_steps, state.global_step)
        announce(type(self._trainer).__name__, plan)
        self._training = Training(given["model"], [given["optimizer"]], plan, self._share)
        self.gossip = self._training.gossip
        self.gossip.keep(scheduler=callbacks.Scheduler(given["lr_scheduler"]))
        self.gossip.keep(trainer=callbacks.Progress(state))
        callbacks.skip_steps(args, state, control, max(0, self.gossip.steps - state.global_step))
        control.should_log = control.should_evaluate = control.should_save = False

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        training = self._training
        self._own_steps += 1
        is_stopped = control.should_training_stop and state.global_step < state.max_steps
        training.step(state.log_history[-1].get("loss") if state.log_history else None)
        step = training.gossip.steps
        if not training.is_over:  # the Trainer would stop at its last step
            step = min(step, state.max_steps - 1)
        callbacks.skip_steps(args, state, control, max(0, step - state.global_step))
        state.global_step = step
        state.epoch = self._epochs_in(state.global_step)
        control.should_training_stop = is_stopped or training.is_over
        if control.should_training_stop:
            training.merge()
            control.should_evaluate |= args.eval_strategy == "steps"
            control.should_save |= args.save_strategy == "steps"

    def _epochs_in(self, steps: int) -> float:
        """Return the epochs that all workers together read in so many steps."""
        plan = self._training.plan
        batches = self._share.own_length if plan.counts_steps else self._share.length
        return steps / math.ceil((batches or 1) / plan.accumulated)

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._training.merge()
