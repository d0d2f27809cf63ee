"""How many machines several are worth: the time of one machine alone, divided by theirs."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

from methods.rivals import Run, data_parallel_s
from methods.worth_search import Alone, Runs

from decent.observe import style
from experiments.tools.reproduce.provenance import KeptResults

Row = dict[str, Any]
LIMIT = "data parallel, free network"
OVER_THE_LINK = "data parallel over the link"


def measure(settings: dict[str, Any], progress: Callable[[str, float], None]) -> dict[str, Any]:
    done = 0.0

    def show(run: Run) -> None:
        progress(f"{run.problem}: {run.contender}, {run.workers} workers, lr {run.lr:g}", done)

    runs = Runs(KeptResults(settings["keep"]), show)
    rows: dict[str, list[Row]] = {}
    curves = {}
    for number, group in enumerate(settings["groups"]):
        done = number / len(settings["groups"])
        problem = settings["problems"][group["problem"]]
        name = problem.get("name", group["problem"])
        steps = problem["steps"]
        first = Run(name.removeprefix("private "), "data parallel", steps, problem["lr"], seed=0)
        lengths = [round(k * steps) for k in problem["lengths"]]
        alone = Alone(runs, first, lengths, range(settings["seeds"]))
        curves[group["problem"]] = [
            {"steps": length, "lr": alone.tuned[length].lr, "loss": loss}
            for length, loss in alone.losses.items()
        ]
        seeds = range(group.get("seeds", settings["seeds"]))
        for workers in group["workers"]:
            start = replace(alone.tuned[steps], problem=name, data=group.get("data", "same"))
            start = replace(start, steps=group.get("steps", steps))
            if isinstance(workers, str):
                start = replace(start, workers=len(workers.split(",")), speeds=workers)
            else:
                start = replace(start, workers=workers)
            table = rows.setdefault(group.get("table", "table"), [])
            table += _rows_of(runs, alone, start, group, seeds)
    tables = {name: _table(each) for name, each in rows.items()}
    return {"alone": curves, "rows": rows, "cells": _cells(rows["table"]), **tables}


def _rows_of(
    runs: Runs, alone: Alone, start: Run, group: dict[str, Any], seeds: range
) -> Iterator[Row]:
    """Yield the results of all contenders of a group, with the workers of `start`."""

    def row(name: str, run: Run, seconds: float | None = None) -> Row:
        results = [runs.result(replace(run, seed=seed)) for seed in seeds]
        if seconds is not None:
            results = [result._replace(seconds=seconds) for result in results]
        worths = list(map(alone.worth_of, results))
        return {
            "problem": run.problem,
            "workers": run.speeds or run.workers,
            "bits": bits,
            "contender": name,
            "lr": run.lr,
            "option": run.option,
            "losses": [result.loss for result in results],
            "worths": worths,
            "worth": fmean(worths),
        }

    for bits in group["bits"]:
        if not start.speeds:
            limit = runs.tuned(start)
            yield row(LIMIT, limit)
            if "table" not in group:
                yield row(OVER_THE_LINK, limit, data_parallel_s(replace(limit, bits=bits)))
        for name in group["contenders"]:
            lr = group.get("first_lr", {}).get(name, start.lr)
            run = replace(start, contender=name, bits=bits, lr=lr)
            yield row(name, run if name == "default" else runs.tuned(run))


def _by_cell(rows: list[Row]) -> dict[tuple[str, int | str, float], dict[str, Row]]:
    cells: dict[tuple[str, int | str, float], dict[str, Row]] = {}
    for row in rows:
        cells.setdefault((row["problem"], row["workers"], row["bits"]), {})[row["contender"]] = row
    return cells


def _cells(rows: list[Row]) -> dict[str, Any]:
    """Return how the default compares in each cell, by names without a dot."""
    found = {}
    for (problem, workers, bits), cell in _by_cell(rows).items():
        worth = cell["default"]["worth"]
        rivals = [row["worth"] for name, row in cell.items() if name not in (LIMIT, "default")]
        name = f"{problem}, {workers} workers, {bits:g} bits".replace(".", ",")
        found[name] = {
            "worth": worth,
            "of the limit": worth / cell[LIMIT]["worth"],
            "over the best rival": worth / max(rivals),
        }
    return found | {"least worth": min(each["worth"] for each in found.values())}


def _table(rows: list[Row]) -> list[Row]:
    names = list(dict.fromkeys(row["contender"] for row in rows))
    names.sort(key=lambda name: name == "default")
    table = []
    for (problem, workers, bits), cell in _by_cell(rows).items():
        line = {"problem": problem, "workers": workers, "bits": f"{bits:g}"}
        table.append(line | {name: _entry(cell.get(name)) for name in names})
    return table


def _entry(row: Row | None) -> str:
    """Return the mean worth, and half of its range over the seeds."""
    if row is None:
        return "–"
    spread = (max(row["worths"]) - min(row["worths"])) / 2
    return f"{row['worth']:.2f} ± {spread:.2f}" if spread else f"{row['worth']:.2f}"


def plot(figures: dict[str, Any], folder: Path) -> None:
    """Draw the first problem and number of workers: a panel for each link, a bar for each way."""
    cells = _by_cell(figures["rows"]["table"])
    problem, workers, _ = next(iter(cells))
    shown = {key[2]: cell for key, cell in cells.items() if key[:2] == (problem, workers)}
    names = ["one machine alone", *max(shown.values(), key=len)]
    figure, _ = style.panels(len(shown), width=3.6, height=2.6)
    for axes, (bits, cell) in zip(figure.axes, shown.items(), strict=True):
        worths = {"one machine alone": 1.0} | {name: row["worth"] for name, row in cell.items()}
        colours = ["C0" if name == "default" else "0.7" for name in names]
        labels = ["decent's default" if name == "default" else name for name in names]
        bars = axes.barh(labels, [worths.get(name, 0) for name in names], color=colours)
        texts = [f"{worths[name]:.2f}" if name in worths else "not run" for name in names]
        axes.bar_label(bars, texts, padding=2)
        axes.axvline(1, color="0.4", linewidth=0.8, linestyle=":")
        axes.set_xlim(0, 1.15 * max(cell[LIMIT]["worth"], *worths.values()))
        axes.invert_yaxis()
        axes.tick_params(labelleft=axes is figure.axes[0])
        axes.set_title(f"{bits:g} bit per parameter and step")
        axes.set_xlabel(f"worth of {workers} machines")
    style.save(figure, folder / "worth.svg")
    if "many workers" in figures["rows"]:
        _plot_many(figures["rows"]["many workers"], folder)


def _plot_many(rows: list[Row], folder: Path) -> None:
    """Draw the worth over the number of workers, with a panel for each problem."""
    problems = dict.fromkeys(row["problem"] for row in rows)
    colours = {LIMIT: "0.6", "default": "C0"}
    figure, _ = style.panels(len(problems), width=4.2, height=3.0)
    for axes, problem in zip(figure.axes, problems, strict=True):
        own = [row for row in rows if row["problem"] == problem]
        for name, colour in colours.items():
            line = {row["workers"]: row["worth"] for row in own if row["contender"] == name}
            if line:
                axes.loglog([*line], [*line.values()], "o-", color=colour, label=name, base=2)
        axes.axhline(1, color="0.4", linewidth=0.8, linestyle=":", label="one machine alone")
        for axis in (axes.xaxis, axes.yaxis):
            axis.set_major_formatter("{x:g}")
        axes.set(title=problem, xlabel="workers", ylabel="worth")
    figure.axes[0].legend(fontsize="small")
    style.save(figure, folder / "many.svg")
