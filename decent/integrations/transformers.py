"""Exchange and merge models in the training loop of Hugging Face's transformers.

    from decent.integrations.transformers import Gossip

    trainer = Trainer(model, args, train_dataset=decent.shard(dataset), callbacks=[Gossip()])
    trainer.train()
    trainer.save_model()

A local step is a step of the optimizer, also if gradients are accumulated over several batches. At
the end of training the Trainer has the merged model, which `save_model` then saves. The Trainer's
evaluations are in the run's summary: those before the end of training for each worker's own model,
and later ones for the merged model. `decent launch --resume` continues from the checkpoints of
decent, with the states of the optimizer and the learning rate, in the epoch and at the batch where
training stopped. A slow worker skips steps, so that all end together.

The Trainer computes where to resume before it calls any callback, and then always begins its first
epoch. So the callback lets the data loader skip the batches that were read, and corrects the epoch.
"""

import inspect
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any

from torch.utils.data import IterableDataset

from decent.errors import ConfigError, MissingExtra
from decent.extras import install_hint
from decent.runtime.training_process import gossip
from decent.runtime.world import here

try:
    from transformers import Trainer, TrainerCallback, TrainerState
except ImportError:
    remedy = install_hint("transformers")
    raise MissingExtra("transformers is not installed", remedy=remedy) from None

NOT_RESULTS = ("epoch", "_runtime", "_per_second", "_time", "_num_tokens")
"""endings of the names under which the Trainer reports its progress and speed"""


class CurrentLRScheduler:
    """The current scheduler of the learning rate, which the Trainer may replace."""

    def __init__(self, current: Any) -> None:
        self.current = current

    def state_dict(self) -> Any:
        return self.current.state_dict()

    def load_state_dict(self, state: Any) -> None:
        self.current.load_state_dict(state)


class SavedTrainerState:
    """Saves and restores Trainer state such as the log history, but not the step or the epoch."""

    KEPT = (
        "log_history",
        "best_metric",
        "best_model_checkpoint",
        "best_global_step",
        "total_flos",
        "num_input_tokens_seen",
    )

    def __init__(self, state: TrainerState) -> None:
        self.state = state
        self.epoch_began = 0
        """the step after which the present epoch began"""

    def state_dict(self) -> dict[str, Any]:
        kept = {name: getattr(self.state, name) for name in self.KEPT if hasattr(self.state, name)}
        return {"epoch_began": self.epoch_began, "state": kept}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.epoch_began = state["epoch_began"]
        for name, value in state["state"].items():
            setattr(self.state, name, value)


class ContinuedState(TrainerState):
    """Counts the epochs of a resumed Trainer on from `epochs_before`, and not from 0.

    `epochs_before` has a fraction if the last one was not complete.
    """

    epochs_before = 0.0

    def __setattr__(self, name: str, value: Any) -> None:
        if name == "epoch" and value is not None:
            complete = int(self.epochs_before)
            value += self.epochs_before if value <= 1 else complete
        super().__setattr__(name, value)


class ContinuedSampler:
    """Continues the epochs of `sampler` after `epochs` complete ones and `skipped` samples."""

    def __init__(self, sampler: Any, epochs: int, skipped: int) -> None:
        self._sampler = sampler
        self._epochs = epochs
        self._skipped = skipped

    def set_epoch(self, epoch: int) -> None:
        if hasattr(self._sampler, "set_epoch"):
            self._sampler.set_epoch(epoch + self._epochs)

    def __iter__(self) -> Iterator[Any]:
        skipped = self._skipped
        self._skipped = 0
        return islice(iter(self._sampler), skipped, None)

    def __len__(self) -> int:
        return len(self._sampler)


class EvaluationRecorder(TrainerCallback):
    """Records the results of the Trainer's evaluations for the summary."""

    gossip: gossip.Gossip | None = None
    _initial: Mapping[str, float] = {}
    """the results before the training"""

    def on_evaluate(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        results = {
            name: value
            for name, value in given["metrics"].items()
            if isinstance(value, int | float) and not name.endswith(NOT_RESULTS)
        }
        if self.gossip is None:
            self._initial = {**self._initial, **results}
            return
        if self._initial:
            self.gossip.note(initial=self._initial)
        self.gossip.log(**results)


class Gossip(EvaluationRecorder):
    """A Trainer callback that averages the model with peers; takes `decent.Gossip`'s options.

    `gossip` is the `decent.Gossip` of this worker, and None before training begins.
    """

    def __init__(self, **options: Any) -> None:
        self._options = options
        self._scheduler: CurrentLRScheduler
        self._progress: SavedTrainerState
        self._begun = False
        """whether the first epoch of this process has begun"""
        self._skipping: Any = None
        """a loader that skips batches in its first epoch"""
        self.gossip: gossip.Gossip | None = None

    def on_init_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Give each worker its own output folder."""
        world = here()
        folder = Path(args.output_dir)
        own = f"worker-{world.me}"
        if world.n > 1 and folder.name != own:
            args.output_dir = str(folder / own)

    def on_train_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        self.on_init_end(args, state, control)  # was not called if the Trainer existed before
        self._begun = False
        scheduler = given["lr_scheduler"]
        if self.gossip is None or self.gossip.merged_among:
            batch_size = args.train_batch_size * args.gradient_accumulation_steps
            options = {"steps": state.max_steps, "batch_size": batch_size, **self._options}
            self.gossip = gossip.Gossip(given["model"], given["optimizer"], **options)
            self._scheduler = CurrentLRScheduler(scheduler)
            self._progress = SavedTrainerState(state)
            self.gossip.keep(scheduler=self._scheduler)
            with suppress(ConfigError):  # checkpoints of earlier versions do not have it
                self.gossip.keep(trainer=self._progress)
            self.gossip.world.readers.end()  # the Trainer itself continues in its data
        else:
            self._on_trainer_restart(state, scheduler)
        if "steps" not in self._options:  # otherwise the plan is not the Trainer's
            self.gossip.catch_up()
        if self.gossip.steps > state.global_step:
            self._continue_trainer(args, state, given["train_dataloader"])

    def _on_trainer_restart(self, state: Any, scheduler: Any) -> None:
        """Adopt the new state and LR scheduler when the Trainer restarts its training loop.

        With `auto_find_batch_size` it does so with smaller batches when memory runs out.
        """
        assert self.gossip is not None
        if "steps" not in self._options:
            self.gossip.plan(state.max_steps)
        if self.gossip.steps:
            scheduler.load_state_dict(self._scheduler.state_dict())
        self._scheduler.current = scheduler
        self._progress.state = state

    def _continue_trainer(self, args: Any, state: Any, loader: Any) -> None:
        """Let the Trainer continue after the steps that were done before."""
        assert self.gossip is not None
        steps = self.gossip.steps
        state.global_step = steps
        trainer = _running_trainer()
        if trainer is not None:  # it divides the sum of losses by the steps since then
            trainer._globalstep_last_logged = steps
            trainer._initial_global_step = steps

        accumulated = args.gradient_accumulation_steps
        try:
            length = len(loader)
        except TypeError:  # a stream
            epochs = 0
            batches = (steps - self._progress.epoch_began) * accumulated
        else:
            epochs, steps_in_epoch = divmod(steps, max(1, -(-length // accumulated)))
            batches = steps_in_epoch * accumulated
            state.__class__ = ContinuedState
            state.epochs_before = epochs + batches / length
            state.epoch = 0.0
            self._progress.epoch_began = steps - steps_in_epoch
            if steps >= state.max_steps:  # nothing is left
                batches = length
        self._skip_read_batches(loader, epochs, batches)

    def _skip_read_batches(self, loader: Any, epochs: int, batches: int) -> None:
        """Let the loader resume after `epochs` whole epochs and `batches` further batches."""
        sampler = getattr(loader.batch_sampler, "sampler", None)
        size = getattr(loader.batch_sampler, "batch_size", None)
        if isinstance(loader.dataset, IterableDataset) or sampler is None or not size:
            loader.skip_batches = batches  # it reads them
            self._skipping = loader
        else:
            loader.set_sampler(ContinuedSampler(sampler, epochs, batches * size))

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self._begun:
            self._progress.epoch_began = state.global_step
        self._begun = True

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self._skipping is not None:
            self._skipping.skip_batches = 0
            self._skipping = None

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        assert self.gossip is not None
        latest = state.log_history[-1] if state.log_history else {}
        self.gossip.step(loss=latest.get("loss"))
        if "steps" in self._options:
            return
        before = self.gossip.steps
        skipped = self.gossip.catch_up() - before
        if skipped:
            skip_steps(args, state, control, skipped)
        if self.gossip.done:
            control.should_training_stop = True

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        assert self.gossip is not None
        self.gossip.merge()
        self.gossip.close()


def skip_steps(args: Any, state: Any, control: Any, skipped: int) -> None:
    """Advance the Trainer by `skipped` steps, and log, evaluate or save if that was due in them."""
    before = state.global_step
    state.global_step += skipped
    trainer = _running_trainer()
    if trainer is not None:  # it divides the sums of losses by the steps since these
        trainer._globalstep_last_logged += skipped
        if hasattr(trainer, "_initial_global_step"):  # older versions have none
            trainer._initial_global_step += skipped

    def was_due(strategy: str, every: int) -> bool:
        return strategy == "steps" and every > 0 and before // every < state.global_step // every

    control.should_log |= was_due(args.logging_strategy, state.logging_steps)
    control.should_evaluate |= was_due(args.eval_strategy, state.eval_steps or 0)
    control.should_save |= was_due(args.save_strategy, state.save_steps)


def _running_trainer() -> Any:
    """Find the calling Trainer on the stack, as callbacks are not given it; None if absent."""
    frame = inspect.currentframe()
    while frame is not None:
        if isinstance(frame.f_locals.get("self"), Trainer):
            return frame.f_locals["self"]
        frame = frame.f_back
    return None
