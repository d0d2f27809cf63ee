"""Ten parties with one or two labels each: decent's workers next to FedAvg."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import astuple, replace
from pathlib import Path
from statistics import fmean
from typing import Any

from parties import METHODS, Result, Run

from decent.dev.reproduce import style

SEARCH_SEED = 100
PUBLISHED = {2: 0.81, 1: 0.38}
"""the best accuracy of four methods in Flower's repetition of the benchmark, by labels per party"""


def measure(settings: dict[str, Any], progress: Callable[[str, float], None]) -> dict[str, Any]:
    kept = Path(settings["keep"]) if settings["keep"] else None
    rows = []
    for number, entry in enumerate(settings["runs"]):
        progress(f"{entry['method']}, {entry['labels']} labels", number / len(settings["runs"]))
        rows.append(_row(entry, kept))
    table = [
        {
            "labels per party": row["labels"],
            "method": row["method"],
            "steps": row["steps"],
            "learning rate": f"{row['lr']:g}",
            "accuracy, %": ", ".join(f"{100 * each:.1f}" for each in row["accuracies"]),
            "bytes": f"{row['traffic']:.2f}",
        }
        for row in rows
    ]
    accuracy = {f"{row['method']}, {row['labels']}": fmean(row["accuracies"]) for row in rows}
    most_bytes = max(row["traffic"] for row in rows)
    return {"rows": rows, "accuracy": accuracy, "most bytes": most_bytes, "table": table}


def _row(entry: dict[str, Any], kept: Path | None) -> dict[str, Any]:
    """Select a learning rate on a split of its own, and measure it on those of the `seeds`."""
    runs = [
        Run(entry["method"], entry["labels"], entry["steps"], lr, entry["decay"], SEARCH_SEED)
        for lr in entry["lrs"]
    ]
    search = {run: _result(run, kept).accuracy for run in runs if len(runs) > 1}
    best = max(search, key=search.__getitem__, default=runs[0])
    results = [_result(replace(best, seed=seed), kept) for seed in range(entry["seeds"])]
    return {
        "labels": best.labels,
        "method": best.method,
        "steps": best.steps,
        "lr": best.lr,
        "search": [[run.lr, accuracy] for run, accuracy in search.items()],
        "accuracies": [result.accuracy for result in results],
        "traffic": max(result.traffic for result in results),
    }


def _result(run: Run, kept: Path | None) -> Result:
    """Return the result of a run. Those in the file `kept` are not computed again."""
    if kept is None:
        return METHODS[run.method](run)
    kept.parent.mkdir(parents=True, exist_ok=True)
    kept.touch()
    for fields, result in map(json.loads, kept.read_text().splitlines()):
        if Run(*fields) == run:
            return Result(*result)
    result = METHODS[run.method](run)
    with kept.open("a") as file:
        print(json.dumps([astuple(run), result]), file=file)
    return result


def plot(figures: dict[str, Any], folder: Path) -> None:
    """Draw a panel for each number of labels, with a bar for each method."""
    figure, _ = style.panels(len(PUBLISHED), width=4.0, height=2.2)
    for axes, (labels, published) in zip(figure.axes, PUBLISHED.items(), strict=True):
        rows = [row for row in figures["rows"] if row["labels"] == labels]
        shown = {"best in Flower's repetition": published}
        shown |= {row["method"]: fmean(row["accuracies"]) for row in rows}
        colours = ["C0" if name in ("default", "whole means") else "0.7" for name in shown]
        bars = axes.barh([*shown], [100 * each for each in shown.values()], color=colours)
        axes.bar_label(bars, fmt="%.1f", padding=2)
        axes.set_xlim(0, 100)
        axes.invert_yaxis()
        axes.set_title(f"labels per party: {labels}")
        axes.set_xlabel("accuracy, %")
    figure.tight_layout()
    style.save(figure, folder / "accuracy.svg")
