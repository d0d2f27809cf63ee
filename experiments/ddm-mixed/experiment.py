"""Combine experts that predict noise on the cosine schedule, as in DDPM, with experts that predict
velocities on the linear path.

`AsVelocity` evaluates the former at the time with the same signal-to-noise ratio, with the state in
their scale. A control evaluates them at the same t.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import flows
import stacked
import torch
from torch import Tensor, nn
from torch.nn.functional import mse_loss

from decent.dev.reproduce import Progress, style
from decent.experts.folder import store
from decent.experts.model.ensemble import Ensemble
from decent.experts.model.flow import (
    COSINE,
    AsVelocity,
    Model,
    Prediction,
    add_noise,
    broadcast_times,
)
from decent.experts.model.networks import skip_and_output_scale
from decent.experts.model.settings import TrainingTable

Figures = dict[str, Any]
NOISE = Prediction("noise", "cosine")
KIND = "noise"


class NoisePredictor(nn.Module):
    """Replaces the linear skip of `module`, which is for velocities, by one for noise.

    The best linear prediction for white data is σ·x_t, and the rest has the standard deviation α.
    """

    def __init__(self, module: Model) -> None:
        super().__init__()
        self.module = module

    def forward(self, x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
        skip, inverse = skip_and_output_scale(t, x)
        rest = (self.module(x, t, condition) - skip * x) / inverse
        return broadcast_times(COSINE.sigma(t), x) * x + broadcast_times(COSINE.alpha(t), x) * rest


def noise_loss(model: Model, x: Tensor, labels: Tensor | None, table: TrainingTable) -> Tensor:
    """Return the error of the predicted ε at uniform times.

    Sources: Ho et al., arXiv 2006.11239; Nichol & Dhariwal, arXiv 2102.09672.
    """
    t, noise = torch.rand(len(x)), torch.randn_like(x)
    return mse_loss(NoisePredictor(model)(add_noise(COSINE, x, noise, t), t, labels), noise)


def as_velocity(module: Model, prediction: Prediction = NOISE) -> Model:
    """Return the velocity of a network that was trained with `noise_loss`."""
    return AsVelocity(NoisePredictor(module), prediction)


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    folders = stacked.make_folders(settings, {})
    stacked.train(stacked.expert_paths(folders), lambda share: progress("velocities", 0.4 * share))
    noisy = stacked.expert_paths(folders, KIND)
    stacked.train(
        noisy, lambda share: progress("noise", 0.4 + 0.4 * share), noise_loss, as_velocity
    )
    rates = {
        "velocities": stacked.held_out_losses(folders),
        KIND: stacked.held_out_losses(folders, KIND),
    }
    first, second = (folders[stacked.best_rate(losses)] for losses in rates.values())
    stacked.train([(folder, store.ROUTER) for folder in first])
    evaluator = flows.Evaluator(
        store.open_pipeline(first[0]), samples=settings["samples"], epochs=settings["epochs"]
    )
    runs = []
    for i, folders_of_seed in enumerate(zip(first, second, strict=True)):
        progress(f"samples, seed {settings['seeds'][i]}", 0.8 + 0.2 * i / len(first))
        runs.append(_measure_seed(*folders_of_seed, evaluator, settings["steps"]))
    ensembles = flows.summarise_seeds([run["rows"] for run in runs])
    return {
        "accuracy": evaluator.accuracy, "floor": evaluator.floor, "rates": rates,
        "ensembles": ensembles,
        "by_time": runs[0]["by_time"], "table": flows.as_table(ensembles, "experts"),
    }  # fmt: skip


def _measure_seed(first: Path, second: Path, evaluator: flows.Evaluator, steps: int) -> Figures:
    """Measure all ensembles of one seed.

    The experts for velocities are in the folder `first`, and those for noise in `second`.
    """
    pipeline = store.open_pipeline(first)
    rows: dict[str, flows.Row] = {}
    by_time: Figures = {}
    count = len(pipeline.experts)
    modules = [store.load(second / f"{KIND}_{k}")[0] for k in range(count)]
    noise = [as_velocity(module) for module in modules]
    unmatched = [as_velocity(module, Prediction("noise")) for module in modules]
    ensembles = {
        "velocities": pipeline.experts,
        "noise": noise,
        "half of each": [(pipeline.experts, noise)[k % 2][k] for k in range(count)],
        "the other halves": [(noise, pipeline.experts)[k % 2][k] for k in range(count)],
        "half of each, at the same t": [
            (pipeline.experts, unmatched)[k % 2][k] for k in range(count)
        ],
    }
    losses = Figures()
    for name, experts in ensembles.items():
        model = Ensemble(experts, pipeline.router, pipeline.pi, "full")
        losses[name] = evaluator.paired(model)
        above = losses[name] - losses["velocities"]
        rows[name] = {
            "loss": losses[name].mean().item(), "above velocities": above.mean().item(),
            "Fréchet distance": evaluator.draw(model, steps).frechet,
        }  # fmt: skip
        by_time[name] = evaluator.paired.by_time(above)
    return {"rows": rows, "by_time": by_time}


def plot(figures: Figures, folder: Path) -> None:
    figure, (left, right) = style.panels(2, width=5.0)
    for name, losses in figures["by_time"].items():
        if name != "velocities" and "same t" not in name:
            style.line(left, [(i + 0.5) / len(losses) for i in range(len(losses))], losses, name)
    style.guide(left, [0, 1], [0, 0])
    style.finish(left, x="t", y="loss above that of velocities")
    style.bars(right, figures["table"], "experts", "Fréchet distance", marked="velocities")
    style.save(figure, folder / "mixed.svg")
