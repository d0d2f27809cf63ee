"""Compare models on the held-out data of all workers.

A task with the method `held_out_loss` can measure the loss of any model on one worker's held-out
data. The mean loss of a model on the data of all workers is Σ_w total_w / Σ_w count_w.
"""

import math
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from decent.files.records import HeldOut, ModelLoss

INITIAL = "initial"
MERGED = "merged"


def compares_models(task: object) -> bool:
    return hasattr(task, "held_out_loss")


def model_names(workers: Sequence[int]) -> list[str]:
    """Return the names of the compared models: the initial one, those of `workers`, and the merged
    one."""
    return [INITIAL, *(f"worker {worker}" for worker in workers), MERGED]


def merged_loss(held_out: HeldOut) -> float:
    """Return the merged model's loss on all workers' held-out data; NaN if it is unknown."""
    [loss] = [each["loss"] for each in held_out["models"] if each["model"] == MERGED]
    return math.nan if loss is None else loss


def own_losses(held_out: HeldOut) -> dict[str, dict[str, float | None]]:
    """Return the loss of each worker's own model on its own data, as a metric."""
    losses = {each["model"]: each["of_workers"] for each in held_out["models"]}
    return {me: {"loss": losses[f"worker {me}"][me]} for me in held_out["predictions"]}


def held_out_table(
    task: object,
    workers: Sequence[int],
    totals: NDArray[np.float64],
    counts: NDArray[np.float64],
) -> HeldOut:
    """Tabulate the held-out losses of the initial model, each worker's model and the merged one.

    `totals` [models, workers] are summed losses, NaN if a model is unknown, and `counts` [workers]
    are numbers of predictions.
    """
    models: list[ModelLoss] = []
    for name, losses in zip(model_names(workers), totals, strict=True):
        of_workers = dict(zip(map(str, workers), map(_mean_loss, losses, counts), strict=True))
        loss = _mean_loss(losses.sum(), counts.sum())
        models.append({"model": name, "loss": loss, "of_workers": of_workers})
    predictions = {str(worker): round(count) for worker, count in zip(workers, counts, strict=True)}
    unit = getattr(task, "loss_unit", "loss")
    return {"unit": unit, "predictions": predictions, "models": models}


def _mean_loss(total: float, count: float) -> float | None:
    return float(total / count) if count and np.isfinite(total) else None
