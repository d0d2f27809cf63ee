"""Simulate one run, and measure all of its models on everyone's held-out texts."""

from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

import merges
from safetensors.torch import load_file

from decent import config as configs
from decent.config import Config
from decent.files.run_folder import RunFolder
from decent.learning import task as tasks
from decent.learning.held_out import INITIAL
from decent.merge import average
from decent.simulation import simulate

Figures = dict[str, Any]


def run(given: Figures) -> Figures:
    """Return the losses in nats per token.

    loss     of the merged adapter
    base     without an adapter
    alone    of each worker's own adapter
    factors  of the adapter with the mean of all factors
    sent     adapters that a worker has sent before the merge
    """
    config = configs.load(None, merges.as_overrides(given))
    with TemporaryDirectory() as name:
        outcome = simulate(config, Path(name))
        losses = {each["model"]: each["loss"] for each in outcome["held_out"]["models"]}
        return {
            "loss": outcome["merged"]["loss"],
            "base": losses[INITIAL],
            "alone": [loss for model, loss in losses.items() if model.startswith("worker")],
            "factors": _loss_of_mean_factors(config, RunFolder(Path(name))),
            "sent": fmean(result["stats"]["models_sent"] for result in outcome["results"]),
        }


def _loss_of_mean_factors(config: Config, folder: RunFolder) -> float:
    """Return the loss of the workers' adapters if they are averaged like other parameters."""
    own = [load_file(worker.model) for worker in folder.existing_workers()]
    weights = [1.0] * len(own)
    mean = {name: average([each[name] for each in own], weights) for name in own[0]}
    task = tasks.load(config.task.name, config.seed, **config.task.options)
    model = task.model()
    model.load_state_dict(mean, strict=False)
    return task.evaluate(model)["loss"]
