"""Attach to the Trainer of transformers, on which TRL, LLaMA-Factory and axolotl are built."""

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any
from weakref import proxy

import torch
from transformers.trainer_callback import ExportableState
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR, get_last_checkpoint

from decent.files.run_folder import ADAPTER
from decent.files.worker_log import say
from decent.integrations import transformers as callbacks
from decent.runtime.shared.patching import patched_method, replace_attribute, wrap_attribute
from decent.runtime.world import here
from decent.user_scripts.choice import FrameworkInfo
from decent.user_scripts.fast_forward.handover import BEST_ELSEWHERE
from decent.user_scripts.frameworks.accelerate import OF_TRAINERS
from decent.user_scripts.frameworks.trainer_evaluation import TrainerEvaluations
from decent.user_scripts.gossip import AttachedGossip
from decent.user_scripts.hooks import override_unless_main
from decent.user_scripts.main_process import has_main_died, is_main
from decent.user_scripts.script import ScriptObserver


def attach(script: ScriptObserver, module: ModuleType) -> None:
    """Observe each `Trainer` of this module."""
    wrap_attribute(module.Trainer, "train", partial(_train, script))
    wrap_attribute(module.Trainer, "save_model", partial(_save_model, script))
    for name in ("is_world_process_zero", "is_local_process_zero"):
        override_unless_main(script, module.Trainer, name, False)
    override_unless_main(script, module.TrainingArguments, "should_save", False)
    replace_attribute(module.TrainingArguments, "should_save", _or_if_main_has_died)
    wrap_attribute(module.Trainer, "create_accelerator_and_postprocess", _create_accelerator)


def _or_if_main_has_died(should_save: Any) -> property:
    return property(lambda args: should_save.fget(args) or has_main_died())


def _create_accelerator(original: Callable[[Any], None], trainer: Any) -> None:
    original(trainer)
    OF_TRAINERS.add(trainer.accelerator)


def _train(
    script: ScriptObserver,
    original: Callable[..., Any],
    trainer: Any,
    resume_from_checkpoint: Any = None,
    *arguments: Any,
    **options: Any,
) -> Any:
    present = trainer.callback_handler.callbacks
    present[:] = [each for each in present if not isinstance(each, _TrainerCallback)]
    if not script.is_observed or any(isinstance(each, callbacks.Gossip) for each in present):
        return original(trainer, resume_from_checkpoint, *arguments, **options)
    steps = _TrainerCallback(script, trainer)
    present.insert(1, steps)  # after the one that says what is due, and before all others
    if not is_main():
        trainer.args.save_strategy = type(trainer.args.save_strategy)("no")
    checkpoint = _local_checkpoint(resume_from_checkpoint, trainer.args.output_dir)
    evaluations = TrainerEvaluations(script, trainer)
    with (
        patched_method("transformers", trainer, "get_batch_samples", steps.get_batches),
        patched_method("transformers", trainer, "training_step", steps.train_on),
        patched_method("transformers", trainer, "evaluation_loop", evaluations.run),
    ):
        try:
            return original(trainer, checkpoint, *arguments, **options)
        finally:
            script.framework = FrameworkInfo()
            script.lifecycle.disconnect()


def _local_checkpoint(checkpoint: Any, folder: str) -> Any:
    """Return the `checkpoint` to resume from, or None if only other machines may have it."""
    world = here()
    if not checkpoint or len(world.here) in (0, world.n):
        return checkpoint
    if checkpoint is True:
        exists = Path(folder).is_dir() and get_last_checkpoint(folder)  # type: ignore[no-untyped-call]
    else:
        exists = Path(checkpoint).is_dir()
    if not exists:
        say("this machine has no checkpoint, and takes the model of one that has")
    return checkpoint if exists else None


def _save_model(
    script: ScriptObserver, original: Callable[..., Any], *given: Any, **options: Any
) -> Any:
    """Call `Trainer.save_model`, then wait until the main process has written the files."""
    result = original(*given, **options)
    # The only flag of `save_model` is private. The Trainer sets it when it saves a checkpoint.
    is_checkpoint = any(value is True for value in options.values())
    if script.is_observed and not is_checkpoint:
        script.wait_for_main("save_model")
    return result


class _History:
    """The Trainer's log and best metric. Its best checkpoint counts only if it is in `folder`."""

    def __init__(self, state: Any, folder: str) -> None:
        self._state = state
        self._folder = folder

    def state_dict(self) -> dict[str, Any]:
        kept: dict[str, Any] = callbacks.SavedTrainerState(self._state).state_dict()["state"]
        return kept

    def load_state_dict(self, values: dict[str, Any]) -> None:
        name = Path(str(values["best_model_checkpoint"])).name
        best = Path(self._folder, name)
        is_here = name.startswith(PREFIX_CHECKPOINT_DIR) and best.is_dir()
        vars(self._state).update(values, best_model_checkpoint=str(best) if is_here else None)


def _best_weights(state: Any, folder: str) -> list[Path]:
    """Return where the weights of the best checkpoint may be, if that is not on this machine."""
    step = getattr(state, "best_global_step", None)
    if not step or state.best_model_checkpoint:
        return []
    best = Path(folder, f"{PREFIX_CHECKPOINT_DIR}-{step}").absolute()
    return [best / "model.safetensors", best / ADAPTER]


class _CallbackState:
    """The attributes that a `callback` exports, such as the count of early stopping."""

    def __init__(self, callback: Any) -> None:
        self._callback = callback

    def state_dict(self) -> dict[str, Any]:
        return dict(self._callback.state().get("attributes", {}))

    def load_state_dict(self, attributes: dict[str, Any]) -> None:
        for name, value in attributes.items():
            setattr(self._callback, name, value)


class _TrainerCallback(callbacks.EvaluationRecorder):
    """A Trainer callback that tracks the training, and skips other workers' batches."""

    def __init__(self, script: ScriptObserver, trainer: Any) -> None:
        self._script = script
        self._trainer = proxy(trainer)
        self._count = 0  # batches in this step; stays 0 if `get_batches` is never called
        self._number = 0  # of the next one

    def on_train_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        framework = FrameworkInfo(
            name=self._trainer.__class__.__name__,
            models=[given["model"]],
            planned=state.max_steps,
            first_step=state.global_step,
            accumulated=args.gradient_accumulation_steps,
            can_skip=self._trainer.accelerator.scaler is None,  # which needs gradients
            kept={"trainer": callbacks.SavedTrainerState(state)},
            named={"trainer": _History(state, args.output_dir)},
            best_models=partial(_best_weights, state, args.output_dir),
        )
        present = self._trainer.callback_handler.callbacks
        for place, each in enumerate(e for e in present if isinstance(e, ExportableState)):
            framework.named[f"{type(each).__name__} {place}"] = _CallbackState(each)
        self._script.expect_new_training(framework)

    def get_batches(self, original: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        loaders = self._script.loaders
        loaders.is_fetching_for_step = True  # after an evaluation, the model is still in that mode
        try:
            batches, items = original(*arguments, **options)
        finally:
            loaders.is_fetching_for_step = False
        self._count = len(batches)
        self._number = 0
        return batches, items

    def train_on(self, original: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        training = self._script.current_training
        number = self._number
        self._number += 1
        if training is None or not self._count:
            return original(*arguments, **options)
        own = training.share.own_batches(self._count)
        if number in own:
            return original(*arguments, **options) * training.share.gradient_factor
        loss = 0.0 if own else self._logged_loss() / self._count
        return torch.tensor(loss, device=self._trainer.args.device)

    def _logged_loss(self) -> float:
        lines = reversed(self._trainer.state.log_history)
        return next((float(each["loss"]) for each in lines if "loss" in each), 0.0)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        training = self._script.current_training
        if training is None:
            return
        self.gossip = training.gossip
        self._leave_out_repeated_work(control)
        if fetched := [*filter(Path.exists, _best_weights(state, args.output_dir))]:
            state.best_model_checkpoint = str(Path(args.output_dir, fetched[0].parent.name))
        if training.is_over:
            control.should_training_stop = True
            control.should_evaluate |= args.eval_strategy == "steps"
            control.should_save |= args.save_strategy == "steps"
        elif control.should_training_stop:
            self._script.lifecycle.merge(stays_connected=args.eval_strategy != "no")

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._leave_out_repeated_work(control)

    def _leave_out_repeated_work(self, control: Any) -> None:
        if self._script.is_fast_forwarding:
            control.should_log = False
            control.should_evaluate = False
            control.should_save = False

    def on_log(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        """Merge before the Trainer loads its best checkpoint, which the main process has saved."""
        if not is_main() and has_main_died():  # the Trainer prints only in the main process
            print(given["logs"])
        if "train_runtime" not in given["logs"]:
            return
        self._script.lifecycle.merge()
        if args.load_best_model_at_end:
            self._script.wait_for_main("best model")
            last = get_last_checkpoint(args.output_dir)  # type: ignore[no-untyped-call]
            if last and not is_main():
                saved = json.loads(Path(last, "trainer_state.json").read_text("utf-8"))
                state.best_model_checkpoint = saved["best_model_checkpoint"]
            step = getattr(state, "best_global_step", None)
            if step and not state.best_model_checkpoint and isinstance(self.gossip, AttachedGossip):
                path = Path(args.output_dir, f"{PREFIX_CHECKPOINT_DIR}-{step}")
                self.gossip.warn(BEST_ELSEWHERE.format(worker=here().me, path=path))

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._script.expect_new_training(FrameworkInfo())
