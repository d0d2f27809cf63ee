"""Attach to the Trainer of Lightning and to Fabric, from either of their packages."""

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

from lightning_utilities.core.rank_zero import rank_zero_only

from decent.files.worker_log import say
from decent.integrations import lightning_callbacks as callbacks
from decent.runtime.shared.patching import patched_method, replace_attribute, wrap_attribute
from decent.runtime.world import here
from decent.user_scripts.choice import FrameworkInfo
from decent.user_scripts.fast_forward.handover import BEST_ELSEWHERE
from decent.user_scripts.gossip import AttachedGossip
from decent.user_scripts.hooks import override_unless_main
from decent.user_scripts.main_process import is_main
from decent.user_scripts.script import ScriptObserver

ONE_PROCESS = {"strategy": "auto", "devices": 1, "num_nodes": 1, "sync_batchnorm": False}
"""arguments with which Lightning starts no further processes"""
NOT_MAIN = {"is_global_zero": False, "global_rank": 1, "local_rank": 1}


def attach(script: ScriptObserver, module: ModuleType) -> None:
    """Observe each `Trainer`, `Tuner` or `Fabric` of this module."""
    if module.__name__.endswith(".tuning"):
        for name in ("lr_find", "scale_batch_size"):
            replace_attribute(module.Tuner, name, script.ignoring_steps())  # as a decorator
        return
    is_fabric = module.__name__.endswith(".fabric")
    kind = module.Fabric if is_fabric else module.Trainer
    wrap_attribute(kind, "__init__", partial(_init_single_process, script))
    for name, value in NOT_MAIN.items():
        override_unless_main(script, kind, name, value)
    if not is_main():
        rank_zero_only.rank = 1  # type: ignore[attr-defined]
    if is_fabric:
        wrap_attribute(kind, "barrier", lambda *_, **__: script.wait_for_main("barrier"))
    else:
        package = import_module(module.__name__.removesuffix(".trainer.trainer"))
        wrap_attribute(kind, "fit", partial(_fit, script, package))


def _init_single_process(
    script: ScriptObserver, original: Callable[..., None], *arguments: Any, **options: Any
) -> None:
    """Create a Trainer or a Fabric for a single process."""
    if not script.is_observed:
        return original(*arguments, **options)
    ignored = [
        name
        for name, value in ONE_PROCESS.items()
        if options.get(name, value) not in (value, "auto") and not _is_one_device(options[name])
    ]
    if ignored:
        names = ", ".join(f"{name}={options[name]!r}" for name in ignored)
        say(f"each worker of decent is one process, so Lightning's {names} is ignored")
    options |= {name: ONE_PROCESS[name] for name in ignored}
    if options.get("devices", "auto") == "auto":
        options["devices"] = 1
    original(*arguments, **options)


def _is_one_device(value: Any) -> bool:
    return isinstance(value, list | tuple) and len(value) == 1


def _fit(
    script: ScriptObserver,
    package: ModuleType,
    original: Callable[..., None],
    trainer: Any,
    *arguments: Any,
    **options: Any,
) -> None:
    trainer.callbacks = [
        each for each in trainer.callbacks if not isinstance(each, _LightningCallback)
    ]
    has_gossip = any(isinstance(each, callbacks.ValidationRecorder) for each in trainer.callbacks)
    script.turns.wait_until_prepared()  # only the main process calls `prepare_data`
    if has_gossip or not script.is_observed:
        return original(trainer, *arguments, **options)
    steps = type("Gossip", (_LightningCallback, package.Callback), {})(script)
    trainer.callbacks.append(steps)
    with patched_method(package.__name__, trainer.strategy, "training_step", steps.train_on):
        original(trainer, *arguments, **options)


class _BestCheckpoints:
    """The state of a `ModelCheckpoint`, whose files are looked for in its own folder."""

    def __init__(self, callback: Any) -> None:
        self._callback = callback
        self.best_of_peer = ""

    def state_dict(self) -> dict[str, Any]:
        state: dict[str, Any] = self._callback.state_dict()
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        folder = self._callback.dirpath

        def moved(path: str) -> str:
            return path and str(Path(folder, Path(path).name))

        paths = {name: moved(state[name]) for name in ("best_model_path", "kth_best_model_path")}
        scores = {moved(path): score for path, score in state["best_k_models"].items()}
        own = {"dirpath": folder, "last_model_path": self._callback.last_model_path}
        self._callback.load_state_dict(state | paths | own | {"best_k_models": scores})
        self.best_of_peer = paths["best_model_path"]


class _Metrics:
    """The latest values that the module has logged, which callbacks and schedulers watch."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    def state_dict(self) -> dict[str, Any]:
        return {"values": self._trainer.callback_metrics}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._trainer.callback_metrics.update(state["values"])


def _pause_evaluations(trainer: Any) -> ExitStack:
    """Stop validating, logging, saving and early stopping, until the result is closed."""
    stack = ExitStack()
    stack.callback(setattr, trainer, "limit_val_batches", trainer.limit_val_batches)
    trainer.limit_val_batches = 0
    methods = [(each, "log_metrics") for each in trainer.loggers]
    for each in (*trainer.checkpoint_callbacks, *trainer.early_stopping_callbacks):
        methods += [(each, "on_train_batch_end"), (each, "on_train_epoch_end")]
    for owner, name in methods:
        stack.enter_context(patched_method("lightning", owner, name, lambda *_, **__: None))
    return stack


class _LightningCallback(callbacks.ValidationRecorder):
    """Lightning callback methods that track the training, and skip other workers' batches."""

    def __init__(self, script: ScriptObserver) -> None:
        self._script = script
        self._is_own = True  # the present batch
        self._output: Any = None  # of the latest batch that was
        self._pause: ExitStack | None = None  # while the worker fast-forwards
        self._checkpoints: dict[Any, _BestCheckpoints] = {}

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy of the Trainer does not take part in the run."""
        return type(self).__bases__[1], ()

    def on_train_start(self, trainer: Any, module: Any) -> None:
        framework = FrameworkInfo("the Trainer of Lightning", [module], prefers_batch=True)
        if module.automatic_optimization:
            steps = trainer.estimated_stepping_batches
            framework.planned = int(steps) if 0 < steps < float("inf") else None
            framework.first_step = trainer.global_step
            framework.accumulated = trainer.accumulate_grad_batches
            framework.can_skip = getattr(trainer.precision_plugin, "scaler", None) is None
        saving = [each for each in trainer.checkpoint_callbacks if hasattr(each, "best_k_models")]
        self._checkpoints = {each: _BestCheckpoints(each) for each in saving}
        framework.named = {
            "metrics": _Metrics(trainer),
            **{each.state_key: each for each in trainer.early_stopping_callbacks},
            **{each.state_key: state for each, state in self._checkpoints.items()},
        }
        framework.best_models = self._missing_best_models
        self._script.expect_new_training(framework)

    def _missing_best_models(self) -> list[Path]:
        paths = [Path(each.best_model_path) for each in self._checkpoints if each.best_model_path]
        return [each for each in paths if not each.exists()]

    def on_train_batch_start(self, trainer: Any, module: Any, batch: Any, number: int) -> None:
        training = self._script.current_training
        if training is None or not module.automatic_optimization:
            return
        size = trainer.accumulate_grad_batches
        count = min(size, trainer.num_training_batches - number // size * size)
        self._is_own = number % size in training.share.own_batches(count)
        if not self._is_own:
            training.share.gradient_factor = 0.0

    def train_on(self, original: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        """Run the training step on this worker's batches, and skip it for those of other workers.

        For a skipped batch, return the previous output, detached, because callbacks may read it.
        """
        if self._is_own:
            self._output = original(*arguments, **options)
            return self._output
        if isinstance(self._output, Mapping):
            return {**self._output, "loss": self._output["loss"].detach().requires_grad_()}
        return None if self._output is None else self._output.detach().requires_grad_()

    def on_train_batch_end(self, trainer: Any, module: Any, *_: Any) -> None:
        training = self._script.current_training
        if training is None:
            return
        self.gossip = training.gossip
        if self._script.is_fast_forwarding:
            self._pause = self._pause or _pause_evaluations(trainer)
        elif self._pause is not None:
            self._pause.close()
            self._pause = None
        trainer.should_stop |= training.is_over
        is_last_epoch = trainer.current_epoch + 1 == trainer.max_epochs
        if 0 < trainer.max_steps <= trainer.global_step or (
            is_last_epoch and trainer.is_last_batch
        ):
            self._script.lifecycle.merge()

    def on_train_end(self, trainer: Any, module: Any) -> None:
        if not callbacks.averages_weights(trainer):  # else the model is their result by now
            self._script.expect_new_training(FrameworkInfo())
        for callback, state in self._checkpoints.items():
            path = callback.best_model_path
            if path and path == state.best_of_peer and not Path(path).exists():
                callback.best_model_path = str(Path(path).with_name("last-step.ckpt"))
                trainer.save_checkpoint(callback.best_model_path)
                if callback.monitor and isinstance(self.gossip, AttachedGossip):
                    self.gossip.warn(BEST_ELSEWHERE.format(worker=here().me, path=path))
