"""Compare windows of communication in different tenths of a run, with the same number of exchanges.

Outside the window workers exchange at `base` times the mean rate, or not at all. The results are
the accuracy of the merged model and of the local ones for each position of the window.
"""

from pathlib import Path
from typing import Any

import merges
import numpy as np
import plots

from decent.observe import style
from experiments.tools.reproduce import Progress

Figures = dict[str, Any]
PARTS = 10


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    cases = [
        (base, place, seed)
        for base in settings["bases"]
        for place in range(PARTS)
        for seed in range(settings["seeds"])
    ]
    given = [_config(*each, settings["common"]) for each in cases]
    found = merges.simulate_all(given, progress, "windows")
    shape = len(settings["bases"]), PARTS, settings["seeds"]
    merged = np.array([each["merged"] for each in found]).reshape(shape)
    local = np.array([each["local"] for each in found]).reshape(shape)
    error = shape[2] ** -0.5
    curves = {
        f"{base:g}": {
            kind: {"mean": each[k].mean(1).tolist(), "error": (error * each[k].std(1)).tolist()}
            for kind, each in (("merged", merged), ("local", local))
        }
        for k, base in enumerate(settings["bases"])
    }  # fmt: skip
    return {"curves": curves, "table": [
        {"rate outside the window": base, "window": f"{PARTS * place}–{PARTS * (place + 1)} %",
         "merged, %": merges.format_estimate(merged[k, place].tolist()),
         "local, %": merges.format_estimate(local[k, place].tolist())}
        for k, base in enumerate(settings["bases"]) for place in (0, 2, 4, 6, 8, 9)
    ], **_gain(merged, error)}  # fmt: skip


def _gain(merged: np.ndarray[Any, Any], error: float) -> Figures:
    """Return how much better the last window is than the first one, for each `base`, paired by
    seed; in points, and in standard errors."""
    gain = merged[:, -1] - merged[:, 0]
    means = gain.mean(1)
    spread = error * gain.std(1, ddof=1 if gain.shape[1] > 1 else 0)
    return {"gain": means.tolist(), "errors": (means / np.maximum(spread, 1e-9)).tolist()}


def _config(base: float, place: int, seed: int, common: Figures) -> Figures:
    """Return a configuration with the window in the tenth number `place`."""
    inside = base + PARTS * (1 - base)
    rows = {0.0: base, place / PARTS: inside}
    if place < PARTS - 1:
        rows[(place + 1) / PARTS] = base
    table = [[share, rate] for share, rate in rows.items()]
    return common | {"schedule": {"name": "poisson", "intensity": table}, "seed": seed}


def plot(figures: Figures, folder: Path) -> None:
    figure, axes = style.panels(2)
    places = [100 * (k + 0.5) / PARTS for k in range(PARTS)]
    for kind, panel in zip(("merged", "local"), axes, strict=True):
        for base, curve in figures["curves"].items():
            means, errors = curve[kind]["mean"], curve[kind]["error"]
            panel.errorbar(places, means, errors, fmt="o-", capsize=2, label=f"{base} outside")
        plots.finish(panel, title=f"{kind} models", x="window at, % of the run", y="accuracy, %")
    style.save(figure, folder / "windows.svg")
