"""Compare a dense model with eight experts at equal training FLOPs, each with its best learning
rate and batch size: held-out losses, and samples from the same sampler.

The data are Fashion-MNIST in 64 principal components, and every network is a residual MLP.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import flows

from decent.dev.reproduce import Progress, style

Figures = dict[str, Any]
DENSE = "dense"
STRATEGIES = ("full", "nucleus:0.9", "top_k:1", "ancestral")
SAMPLERS = ("euler", "heun")


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    runs, evaluator = flows.run_seeds(settings, _measure_seed, progress)
    models = flows.summarise_seeds(runs)
    return {
        "accuracy": evaluator.accuracy, "floor": evaluator.floor, "models": models,
        "shares": {sampler: _relative_distances(runs, sampler) for sampler in SAMPLERS},
        "table": flows.as_table(models, "model"),
    }  # fmt: skip


def _measure_seed(
    settings: Figures, trained: flows.Contenders, evaluator: flows.Evaluator, progress: Progress
) -> dict[str, flows.Row]:
    dense = flows.make_ensemble(trained[DENSE], "full")
    models = {name: flows.make_ensemble(trained["experts"], name) for name in STRATEGIES}
    dense_losses = evaluator.paired(dense)
    rows: dict[str, flows.Row] = {}
    for i, (name, model) in enumerate({DENSE: dense, **models}.items()):
        progress(f"samples of {name}", flows.TRAINING_SHARE + (1 - flows.TRAINING_SHARE) * i / 5)
        loss, difference = evaluator.loss(model, dense_losses)
        drawn = {each: evaluator.draw(model, settings["steps"], each) for each in SAMPLERS}
        pipeline = trained[DENSE if name == DENSE else "experts"]
        rows[name] = {
            "loss": loss, "loss − dense": difference,
            **{f"Fréchet distance, {each}": found.frechet for each, found in drawn.items()},
            "experts per evaluation": drawn["euler"].experts,
            "training TFLOPs": flows.training_flops(pipeline) / 1e12,
        }  # fmt: skip
    return rows


def _relative_distances(runs: list[dict[str, flows.Row]], sampler: str) -> Figures:
    """Return the ratio of each Fréchet distance to that of the dense model, for the worst seed."""
    key = f"Fréchet distance, {sampler}"
    return {name: max(run[name][key] / run[DENSE][key] for run in runs) for name in runs[0]}


def plot(figures: Figures, folder: Path) -> None:
    figure, panels = style.panels(1 + len(SAMPLERS), width=4.4)
    keys = ["loss", *(f"Fréchet distance, {sampler}" for sampler in SAMPLERS)]
    for axes, key in zip(panels, keys, strict=True):
        style.bars(axes, figures["table"], "model", key, marked=DENSE)
    panels[0].set_xlim(left=0.7)
    for axes in panels[1:]:
        axes.axvline(figures["floor"], color=style.GREY, linestyle="--")
    style.save(figure, folder / "models.svg")
