"""Helpers for the Lightning callbacks; they import neither lightning nor pytorch_lightning."""

from typing import Any

from torch.optim.swa_utils import AveragedModel

from decent.runtime.training_process.gossip import Gossip

WEIGHT_AVERAGING = {"StochasticWeightAveraging", "WeightAveraging"}


class ValidationRecorder:
    """Records the results of validations and tests for the summary."""

    gossip: Gossip | None = None
    _earlier_metrics: dict[str, Any]

    def on_validation_start(self, trainer: Any, pl_module: Any) -> None:
        self._earlier_metrics = dict(trainer.callback_metrics)

    def on_validation_end(self, trainer: Any, pl_module: Any) -> None:
        if self.gossip is None or trainer.sanity_checking:
            return
        metrics = trainer.callback_metrics
        if self.gossip.merged_among:  # earlier ones are of this worker's own model
            earlier = self._earlier_metrics
            metrics = {
                name: each for name, each in metrics.items() if each is not earlier.get(name)
            }
        self.gossip.log(**metrics)

    def on_test_start(self, trainer: Any, pl_module: Any) -> None:
        self.on_validation_start(trainer, pl_module)

    def on_test_end(self, trainer: Any, pl_module: Any) -> None:
        self.on_validation_end(trainer, pl_module)


def _is_averaging(callback: Any) -> bool:
    return any(kind.__name__ in WEIGHT_AVERAGING for kind in type(callback).__mro__)


def averages_weights(trainer: Any) -> bool:
    """Return whether a callback puts averaged weights into the module at the end of training."""
    return any(map(_is_averaging, trainer.callbacks))


def move_behind_averaging(callback: Any, trainer: Any) -> None:
    """Move the callbacks that average weights in front of this one, so that their result is
    merged."""
    position = trainer.callbacks.index(callback)
    before = trainer.callbacks[:position]
    after = trainer.callbacks[position:]
    averaging = [*filter(_is_averaging, after)]
    trainer.callbacks = [*before, *averaging, *(each for each in after if each not in averaging)]


def replace_averages(trainer: Any, module: Any) -> None:
    """Give the merged `module` to the callbacks that average weights. Later validations and
    checkpoints use their model."""
    for callback in filter(_is_averaging, trainer.callbacks):
        average = getattr(callback, "_average_model", None)
        if average is not None:
            model = average.module if isinstance(average, AveragedModel) else average
            model.load_state_dict(module.state_dict())
