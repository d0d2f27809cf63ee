"""Search learning rate and batch size of dense models and experts, at the same points for all.

All points use the same number of samples, so the training FLOPs do not depend on the batch size. A
tenth of the training images is held out, and each network is evaluated on those of its own part,
which its host can do without the others. The test data are not used. Of several experts, only the
first few are trained.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import flows

from decent.dev.reproduce import Progress, style

Figures = dict[str, Any]
Point = tuple[int, float]
"""batch size of a network, and learning rate"""


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    given = {name: {**settings["common"], **own} for name, own in settings["contenders"].items()}
    points = [(name, tuple(point)) for name, own in given.items() for point in own["points"]]
    losses: dict[str, dict[Point, float]] = {name: {} for name in given}
    for i, (name, point) in enumerate(points):
        progress(f"{name}, {_describe(point)}", i / len(points))
        losses[name][point] = _loss(given[name], *point)
    best = {name: min(own, key=own.__getitem__) for name, own in losses.items()}
    return {
        "chosen": {name: {"batch_size": batch, "lr": lr} for name, (batch, lr) in best.items()},
        "gained": {name: max(own.values()) - min(own.values()) for name, own in losses.items()},
        "table": [
            {"contender": name} | {_describe(point): own.get(point) for _, point in points}
            | {"chosen": _describe(best[name])} for name, own in losses.items()
        ],
    }  # fmt: skip


def _describe(point: Point) -> str:
    return "batch {}, lr {:g}".format(*point)


def _loss(own: Figures, batch: int, lr: float) -> float:
    steps = round(own["samples"] / batch)
    expert = own["expert"] | {"batch_size": batch, "steps": steps, "lr": lr}
    settings = {"data": own["data"], "partition": own["partition"], "expert": expert}
    return flows.validation_loss(settings, own["networks"])


def plot(figures: Figures, folder: Path) -> None:
    """Draw how much higher the loss of each point is than the best one of its contender."""
    figure, axes = style.panels(1, width=6.4)
    for row in figures["table"]:
        losses = {name: loss for name, loss in row.items() if isinstance(loss, float)}
        above = [loss - min(losses.values()) for loss in losses.values()]
        axes.plot(list(losses), above, "o-", label=row["contender"])
    axes.tick_params(axis="x", rotation=30)
    style.finish(axes, x="", y="held-out loss above the best")
    style.save(figure, folder / "search.svg")
