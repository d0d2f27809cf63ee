"""Ten parties with few labels each: decent's default, next to whole means."""

from collections.abc import Callable
from dataclasses import astuple, replace
from pathlib import Path
from statistics import fmean
from typing import Any

from parties import DIRICHLET, METHODS, Result, Run

from decent.observe import style
from experiments.tools.reproduce.provenance import KeptResults, digest_experiment

Row = dict[str, Any]
SEARCH_SEED = 100
CODE = digest_experiment(Path(__file__).parent)


def measure(settings: dict[str, Any], progress: Callable[[str, float], None]) -> dict[str, Any]:
    kept = KeptResults(settings["keep"])
    rows = []
    for number, entry in enumerate(settings["runs"]):
        for labels in entry["labels"]:
            progress(f"{entry['method']}, {_name_of(labels)}", number / len(settings["runs"]))
            rows.append(_row(entry, labels, kept))
    rows.sort(key=lambda row: (row["optimizer"] != "SGD", row["steps"] > 1000, row["data"]))
    table = [
        {key: row[key] for key in ("optimizer", "steps", "data", "method")}
        | {
            "learning rate": f"{row['lr']:g}",
            "accuracy, %": ", ".join(f"{100 * each:.1f}" for each in row["accuracies"]),
            "bytes": f"{row['traffic']:.2f}",
        }
        for row in rows
    ]
    accuracy = {
        "{method}, {optimizer}, {data}, {steps} steps".format(**row): fmean(row["accuracies"])
        for row in rows
    }
    most_bytes = max(row["traffic"] for row in rows if row["method"] == "default")
    lead = {
        name: own - accuracy[rival]
        for name, own in accuracy.items()
        if (rival := name.replace("default", "whole means")) != name and rival in accuracy
    }
    return {
        "rows": rows,
        "accuracy": accuracy,
        "lead": lead,
        "most bytes": most_bytes,
        "table": table,
    }


def _name_of(labels: int) -> str:
    return {DIRICHLET: "Dirichlet", 1: "1 label"}.get(labels, f"{labels} labels")


def _row(entry: dict[str, Any], labels: int, kept: KeptResults) -> Row:
    """Select a learning rate on a split of its own, and measure it on those of the `seeds`."""
    options = {key: entry[key] for key in ("optimizer", "outer_momentum") if key in entry}
    runs = [
        Run(entry["method"], labels, entry["steps"], lr, SEARCH_SEED, **options)
        for lr in entry["lrs"]
    ]
    best = _best_of(runs, kept)
    results = [_result(replace(best, seed=seed), kept) for seed in range(entry["seeds"])]
    return {
        "optimizer": best.optimizer,
        "data": "all" if best.method == "pooled" else _name_of(labels),
        "method": best.method,
        "steps": best.steps,
        "lr": best.lr,
        "accuracies": [result.accuracy for result in results],
        "traffic": max(result.traffic for result in results),
    }


def _best_of(runs: list[Run], kept: KeptResults) -> Run:
    """Return a run that is better than its neighbours, searching from the middle."""
    at = (len(runs) - 1) // 2
    while len(runs) > 1:
        near = [k for k in (at, at - 1, at + 1) if 0 <= k < len(runs)]
        best = max(near, key=lambda k: _result(runs[k], kept).accuracy)
        if best == at:
            break
        at = best
    return runs[at]


def _result(run: Run, kept: KeptResults) -> Result:
    return Result(*kept.get(CODE, astuple(run), lambda: METHODS[run.method](run)))


def plot(figures: dict[str, Any], folder: Path) -> None:
    """Draw the short runs: a panel for each optimizer, and a bar for each split and method."""
    shortest = min(row["steps"] for row in figures["rows"])
    rows = [row for row in figures["rows"] if row["steps"] == shortest]
    optimizers = dict.fromkeys(row["optimizer"] for row in rows)
    figure, _ = style.panels(len(optimizers), width=4.4, height=3.0)
    for axes, optimizer in zip(figure.axes, optimizers, strict=True):
        shown = [row for row in rows if row["optimizer"] == optimizer]
        bars = axes.barh(
            [f"{row['data']}: {row['method']}" for row in shown],
            [100 * fmean(row["accuracies"]) for row in shown],
            color=["C0" if row["method"] in ("default", "corrected") else "0.7" for row in shown],
        )
        axes.bar_label(bars, fmt="%.1f", padding=2)
        axes.set_xlim(0, 100)
        axes.invert_yaxis()
        axes.set_title(f"{optimizer}, {shortest} steps")
        axes.set_xlabel("accuracy, %")
    figure.tight_layout()
    style.save(figure, folder / "accuracy.svg")
