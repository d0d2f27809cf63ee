"""Measure how much better the merged model is than the local ones, depending on the gradient noise.

The effective noise scale of SGD is η/(B(1 − μ)²), with the learning rate η, the batch size B and
the momentum μ. Others (arXiv 2510.04686) report that models merge best if it is neither small nor
large.
"""

from __future__ import annotations

from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Any

import merges

from decent.dev.reproduce import Progress, style

Figures = dict[str, Any]


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    points = [*product(settings["rates"], settings["batches"], settings["momenta"])]
    runs = [(point, seed) for point in points for seed in range(settings["seeds"])]
    given = [_config(*point, seed, settings["common"]) for point, seed in runs]
    found = merges.simulate_all(given, progress)
    rows = []
    for point in points:
        own = [each for (which, _), each in zip(runs, found, strict=True) if which == point]
        rate, batch, momentum = point
        rows.append({
            "noise": rate / batch / (1 - momentum) ** 2, "learning rate": rate, "batch": batch,
            "momentum": momentum,
            "local, %": merges.format_estimate([each["local"] for each in own]),
            "merged, %": merges.format_estimate([each["merged"] for each in own]),
            "gain": fmean(each["merged"] - each["local"] for each in own),
            "merged": fmean(each["merged"] for each in own),
        })  # fmt: skip
    rows.sort(key=lambda row: row["noise"])
    merged = [row["merged"] for row in rows]
    hidden = {"merged"}
    return {
        "curve": [[row["noise"], row["gain"], row["merged"]] for row in rows],
        "table": [{k: v for k, v in row.items() if k not in hidden} for row in rows],
        "inside": max(merged) - max(merged[0], merged[-1]),
        "gains": [rows[0]["gain"], rows[-1]["gain"]],
    }


def _config(rate: float, batch: int, momentum: float, seed: int, common: Figures) -> Figures:
    optimizer = {"name": "SGD", "lr": rate, "momentum": momentum}
    return common | {"optimizer": optimizer, "batch_size": batch, "seed": seed}


def plot(figures: Figures, folder: Path) -> None:
    noise, gains, merged = zip(*figures["curve"], strict=True)
    figure, axes = style.panels(2)
    for panel, values, what in zip(
        axes, (gains, merged), ("gain, points", "merged, %"), strict=True
    ):
        panel.plot(noise, values, "o")
        style.finish(panel, x="η/(B(1 − μ)²)", y=what, log="x")
    style.save(figure, folder / "noise.svg")
