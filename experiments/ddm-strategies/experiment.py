"""Compare the strategies of one ensemble by quality and by the number of experts that they
evaluate.

The data are Fashion-MNIST in 64 principal components, with eight residual MLPs and a router.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import flows
import torch

from decent.dev.reproduce import Progress, style
from decent.experts.training.evaluation import distance_to_cluster_prior

Figures = dict[str, Any]


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    runs, evaluator = flows.run_seeds(settings, _measure_seed, progress)
    strategies = flows.summarise_seeds(runs)
    return {
        "accuracy": evaluator.accuracy, "floor": evaluator.floor,
        "strategies": {name.replace(".", "_"): row for name, row in strategies.items()},
        "table": flows.as_table(strategies, "strategy"),
    }  # fmt: skip


def _measure_seed(
    settings: Figures, trained: flows.Contenders, evaluator: flows.Evaluator, progress: Progress
) -> dict[str, flows.Row]:
    names = settings["strategies"]
    pipeline = trained["experts"]
    rows: dict[str, flows.Row] = {}
    full_losses = evaluator.paired(flows.make_ensemble(pipeline, "full"))
    for i, name in enumerate(names):
        progress(
            f"samples by {name}", flows.TRAINING_SHARE + (1 - flows.TRAINING_SHARE) * i / len(names)
        )
        model = flows.make_ensemble(pipeline, name)
        loss, difference = evaluator.loss(model, full_losses)
        drawn = evaluator.draw(model, settings["steps"])
        clusters = torch.from_numpy(pipeline.manifest.assign(drawn.x.numpy()))
        rows[name] = {
            "experts per evaluation": drawn.experts, "loss": loss, "above full": difference,
            "Fréchet distance": drawn.frechet,
            "apart": distance_to_cluster_prior(clusters, pipeline.pi),
        }  # fmt: skip
    return rows


def plot(figures: Figures, folder: Path) -> None:
    figure, axes = style.panels(1, width=6.4)
    for row in figures["table"]:
        position = row["experts per evaluation"]["mean"], row["Fréchet distance"]["mean"]
        axes.plot(*position, "o", color=style.BLUE)
        axes.annotate(
            row["strategy"], position, xytext=(4, 3), textcoords="offset points", fontsize=7
        )
    axes.set_xlim(0, 10)
    style.finish(axes, x="experts per evaluation", y="Fréchet distance", log="y", legend=False)
    style.save(figure, folder / "strategies.svg")
