"""Train a small language model with SGD, AdamW and Muon, while messages take 0 to 4 local steps.

Workers and protocol are those of a real run, in virtual time. For each delay, each optimizer has
the best of its learning rates, selected with a seed that is not evaluated.
"""

from __future__ import annotations

from pathlib import Path
from statistics import fmean
from typing import Any

import merges

from decent.dev.reproduce import Progress, style

Figures = dict[str, Any]
STEP_S = 0.1
"""the time of a local step"""


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    contenders = {
        f"{name}/{delay}": own | {"optimizer.name": name, "simulation.latency_s": STEP_S * delay}
        for name, own in settings["optimizers"].items()
        for delay in settings["delays"]
    }
    found = merges.tune_and_run(settings | {"contenders": contenders}, progress)
    table: list[Figures] = []
    losses: dict[str, list[float]] = {name: [] for name in settings["optimizers"]}
    for key, (chosen, results) in found.items():
        name, delay = key.split("/")
        each = [result["loss"] for result in results]
        losses[name].append(fmean(each))
        table.append({
            "optimizer": name, "delay": float(delay), "rate": chosen["optimizer.lr"],
            "models sent": fmean(result["sent"] for result in results),
            "nats to the byte": merges.format_estimate(each, 3),
        })  # fmt: skip
    lost = {name: each[-1] - each[0] for name, each in losses.items()}
    return {"table": table, "delays": settings["delays"], "loss": losses, "lost": lost}


def plot(figures: Figures, folder: Path) -> None:
    figure, axes = style.panels(1, width=6.4)
    for name, loss in figures["loss"].items():
        style.line(axes, figures["delays"], loss, name)
    style.finish(axes, x="steps that a message takes", y="merged model, nats to the byte")
    style.save(figure, folder / "delay.svg")
