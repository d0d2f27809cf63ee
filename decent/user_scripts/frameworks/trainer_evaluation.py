"""Divide the evaluations of a Trainer, by replacing its `prediction_step`."""

import time
from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any

from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from decent.runtime.shared.patching import patched_method
from decent.runtime.world import here
from decent.user_scripts.evaluation import Batch, DividedEvaluation
from decent.user_scripts.script import ScriptObserver

KNOWN_TRAINERS = {"transformers.trainer", "transformers.trainer_seq2seq", "trl.trainer.sft_trainer"}
KNOWN_MODELS = "transformers.", "peft.", "torch.", "bitsandbytes."
"""Code from other modules may collect something in each batch, and so has to see all of them."""
MOST_LOST_S = 1.0
"""Evaluations stay whole once dividing them has cost this time, as it does if loading is slow."""
QUIET_S = 5.0
"""after this time the user is told why the progress bar has not moved"""


class TrainerEvaluations:
    """The evaluations of one call of `trainer.train`."""

    def __init__(self, script: ScriptObserver, trainer: Any) -> None:
        self._script = script
        self._trainer = trainer
        self._counts = Counter[int]()  # by step

    def run(self, loop: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        """Take the place of `Trainer.evaluation_loop`."""
        trainer = self._trainer
        step = trainer.state.global_step
        self._counts[step] += 1
        evaluation = None
        if len(arguments) == 1 and self._is_divisible(arguments[0]):
            evaluation = self._begin(arguments[0], f"{step} {self._counts[step]}", options)
        if evaluation is None:
            return loop(*arguments, **options)
        predict = partial(self._look_up_or_predict, evaluation)
        with patched_method("transformers", trainer, "prediction_step", predict):
            output = loop(*arguments, **options)
        self._script.lifecycle.saved_in_evaluations_s += evaluation.saved_s
        return output

    def _is_divisible(self, loader: object) -> bool:
        trainer = self._trainer
        if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
            return False
        methods = trainer.evaluation_loop, trainer.prediction_step, trainer.compute_loss
        code = [each for module in trainer.model.modules() for each in _class_and_hooks(module)]
        return (
            len(loader) > 1
            and self._script.lifecycle.saved_in_evaluations_s > -MOST_LOST_S
            and trainer.compute_loss_func is None
            and {*map(_module_of, methods)} <= KNOWN_TRAINERS
            and (_trl_metrics(trainer) is not None or "trl" not in _module_of(trainer.compute_loss))
            and all(_module_of(each).startswith(KNOWN_MODELS) for each in code)
        )

    def _begin(self, loader: Any, label: str, options: dict[str, Any]) -> DividedEvaluation | None:
        """Compute this worker's part. Return None if the workers do not divide their work."""
        trainer = self._trainer
        training = self._script.connected_training
        if training is None or (part := training.part_of_evaluation) is None:
            return None
        trainer.model.eval()  # as the Trainer does next; this loads the workers' common model
        if hasattr(trainer.optimizer, "eval"):
            trainer.optimizer.eval()
        only_loss = options.get("prediction_loss_only")
        if only_loss is None:
            only_loss = trainer.args.prediction_loss_only
        quiet_until_s = time.perf_counter() + QUIET_S

        def compute(batch: Batch) -> Any:
            if time.perf_counter() > quiet_until_s:
                here().report({"doing": "evaluating its part of the batches"})
            step = partial(trainer.prediction_step, ignore_keys=options.get("ignore_keys"))
            return self._with_metrics(partial(step, trainer.model, batch, only_loss))

        with self._script.ignoring_steps():
            evaluation = training.begin_evaluation(label)
            evaluation.compute_part(loader, part, compute)
        here().report({"doing": ""})
        return evaluation

    def _look_up_or_predict(
        self,
        evaluation: DividedEvaluation,
        original: Callable[..., Any],
        model: Any,
        batch: Batch,
        *arguments: Any,
        **options: Any,
    ) -> Any:
        predict = partial(original, model, batch, *arguments, **options)
        prediction, metrics = evaluation.next_result(batch, lambda _: self._with_metrics(predict))
        if (collected := _trl_metrics(self._trainer)) is not None:
            for name, values in metrics:
                collected[name] += values
        return prediction

    def _with_metrics(self, predict: Callable[[], Any]) -> tuple[Any, list[Any]]:
        """Return a prediction, and take out the metrics that TRL has collected for it."""
        collected = _trl_metrics(self._trainer)
        if collected is None:
            return predict(), []
        earlier = dict(collected)
        collected.clear()
        try:
            return predict(), [*collected.items()]
        finally:
            collected.clear()
            collected.update(earlier)


def _trl_metrics(trainer: Any) -> defaultdict[str, list[float]] | None:
    """Return TRL's private lists with a value for each batch. Without them nothing is divided."""
    metrics = getattr(trainer, "_metrics", None)
    found = metrics.get("eval") if isinstance(metrics, dict) else None
    return found if isinstance(found, defaultdict) else None


def _class_and_hooks(module: nn.Module) -> list[object]:
    # torch has no public list of hooks.
    return [type(module), *module._forward_hooks.values(), *module._forward_pre_hooks.values()]


def _module_of(code: object) -> str:
    return getattr(code, "__module__", None) or ""
