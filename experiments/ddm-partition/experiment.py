"""Compare experts on clusters of features, on the ten classes, and on random parts with one dense
model, at equal training FLOPs.

The data are Fashion-MNIST in 64 principal components, and every network is a residual MLP. Random
parts need no router, since only their shares can be known, so their experts have its steps.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import flows

from decent.dev.reproduce import Progress, style

Figures = dict[str, Any]


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    runs, evaluator = flows.run_seeds(settings, flows.compare_with_dense, progress)
    methods = flows.summarise_seeds(runs)
    return {
        "accuracy": evaluator.accuracy, "floor": evaluator.floor, "methods": methods,
        "table": flows.as_table(methods, "parts"),
    }  # fmt: skip


def plot(figures: Figures, folder: Path) -> None:
    figure, (left, right) = style.panels(2, width=4.6)
    for axes, key in ((left, "loss"), (right, "Fréchet distance, full")):
        style.bars(axes, figures["table"], "parts", key, marked="dense")
    left.set_xlim(left=0.7)
    style.save(figure, folder / "partition.svg")
