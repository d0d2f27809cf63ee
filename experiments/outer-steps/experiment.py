"""Train a small language model on the same number of bytes, with and without outer steps.

Each contender has the best of the same few settings, selected with a seed that is not evaluated.
"""

from __future__ import annotations

from pathlib import Path
from statistics import fmean
from typing import Any

import merges
import numpy as np

from decent.dev.reproduce import Progress, style

Figures = dict[str, Any]


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    table: list[Figures] = []
    loss: dict[str, float] = {}
    for name, (chosen, found) in merges.tune_and_run(settings, progress).items():
        loss[name] = fmean(each["loss"] for each in found)
        table.append({
            "contender": name, "rate": chosen["optimizer.lr"],
            "momentum": chosen.get("dynamics.momentum", "–"), "models sent": found[0]["sent"],
            "nats to the byte": merges.format_estimate([each["loss"] for each in found], 3),
        })  # fmt: skip
    behind = np.exp(loss["DiLoCo over gossip"] - loss["DiLoCo"]) - 1
    return {"table": table, "loss": loss, "behind": float(behind)}


def plot(figures: Figures, folder: Path) -> None:
    figure, axes = style.panels(1, width=6.4)
    for k, row in enumerate(figures["table"]):
        loss, spread = map(float, row["nats to the byte"].split(" ± "))
        colour = style.VERMILION if row["contender"] == "DiLoCo" else style.BLUE
        axes.errorbar(loss, k, xerr=spread, fmt="o", color=colour, capsize=3)
    names = [f"{row['contender']}: {row['models sent']:.3g}" for row in figures["table"]]
    axes.set_yticks(range(len(names)), names)
    axes.invert_yaxis()
    style.finish(axes, x="merged model, nats to the byte", y="models sent", legend=False)
    style.save(figure, folder / "loss.svg")
