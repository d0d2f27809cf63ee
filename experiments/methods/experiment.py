"""Compare the methods of `--averaging` on the same divided batches, in virtual time."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import astuple
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

import msgspec
from methods.cells import Cell, Result, alone, together

from decent.dev.reproduce import style
from decent.dev.reproduce.provenance import KeptResults, digest_experiment

SEARCH_SEED = 100
WORDS = {
    "default": [],
    "gossip": ["averaging=gossip"],
    "gossip with A²CiD²": ["averaging=gossip", "dynamics=a2cid2"],
    "local SGD": ["averaging=local-sgd"],
    "DiLoCo": ["averaging=diloco"],
    "once": ["averaging=once"],
}
RATES = (0.25, 0.35, 0.5, 0.7, 1, 1.4, 2, 2.8, 4)
"""factors of the cell's learning rate"""
EVERY = (1, 2, 5, 10, 20, 40, 80)
SEARCHES: dict[str, dict[str, Sequence[float]]] = {
    "alone": {"rate": RATES},
    "local SGD": {"schedule.every": EVERY, "rate": RATES},
    "DiLoCo": {
        "schedule.every": EVERY,
        "dynamics.momentum": (0.0, 0.15, 0.3, 0.5, 0.7, 0.8, 0.9),
        "dynamics.lr": (0.35, 0.5, 0.7, 1.0, 1.4),
        "rate": RATES,
    },
}
"""Each search begins in the middle. The other contenders keep the cell's rate."""

Choice = Mapping[str, float]


class Trainings:
    """Makes each training of one `cell` once."""

    def __init__(self, cell: Cell, kept: KeptResults, code: str) -> None:
        self._cell = cell
        self._kept = kept
        self._code = code

    def result(self, contender: str, choice: Choice, seed: int) -> Result:
        """Return the result of a contender with the settings `choice`."""
        cell = self._cell
        lr = cell.lr * choice.get("rate", 1)
        if contender == "alone":
            run = [cell.problem, cell.batch, cell.steps, lr, seed]
            result = Result(*self._kept.get(self._code, run, lambda: alone(cell, lr, seed)))
            return result._replace(seconds=cell.workers * result.seconds)  # for the whole batch
        words = [*WORDS[contender], *(f"{k}={v}" for k, v in choice.items() if k != "rate")]
        run = [*astuple(cell), *words, lr, seed]
        return Result(*self._kept.get(self._code, run, lambda: together(cell, lr, seed, words)))

    def tuned(self, contender: str) -> Choice:
        """Improve one setting after the other, until both of its neighbours are worse."""
        ladders = SEARCHES.get(contender, {})
        choice = {key: values[len(values) // 2] for key, values in ladders.items()}
        for key, values in ladders.items():
            while True:
                at = values.index(choice[key])
                near = [choice, *(choice | {key: each} for each in values[max(0, at - 1) : at + 2])]
                best = min(near, key=lambda each: self.result(contender, each, SEARCH_SEED).loss)
                if best == choice:
                    break
                choice = best
        return choice


def measure(settings: dict[str, Any], progress: Callable[[str, float], None]) -> dict[str, Any]:
    kept = KeptResults(settings["keep"])
    code = digest_experiment(Path(__file__).parent)
    cells: dict[str, dict[str, Any]] = {}
    for name, fields in settings["cells"].items():
        trainings = Trainings(msgspec.convert(fields, Cell), kept, code)
        seeds = fields.get("seeds", settings["seeds"])
        rows = {}
        for contender in ["alone", *fields["contenders"]]:
            progress(f"{name}: {contender}", len(cells) / len(settings["cells"]))
            choice = trainings.tuned(contender) if fields.get("searches", True) else {}
            results = [trainings.result(contender, choice, seed) for seed in seeds]
            means = dict(zip(Result._fields, map(fmean, zip(*results, strict=True)), strict=True))
            rows[contender] = means | {"losses": [each.loss for each in results], "choice": choice}
        rows["gossip"]["behind"] = rows["gossip"]["loss"] - rows["default"]["loss"]
        rows["gossip"]["slower"] = rows["gossip"]["seconds"] / rows["default"]["seconds"]
        cells[name] = rows
    table = [_row(name, *each) for name, rows in cells.items() for each in rows.items()]
    figures = {"cells": cells, "table": table}
    if "64 workers" in cells:
        few, many = (cells[f"{n} workers"]["gossip"]["processor_s"] for n in (8, 64))
        return figures | {"processor_64_to_8": many / few}
    return figures


def _row(cell: str, contender: str, row: dict[str, Any]) -> dict[str, Any]:
    names = [f"{key.rpartition('.')[2]} {value:g}" for key, value in row["choice"].items()]
    spread = f" ± {stdev(row['losses']):.3f}" if len(row["losses"]) > 1 else ""
    return {
        "cell": cell if contender == "alone" else "",
        "method": contender,
        "loss": f"{row['loss']:.3f}{spread}",
        "seconds": round(row["seconds"]),
        "bits sent": f"{row['bits']:.2f}",
        "chosen": ", ".join(names),
    }


def plot(figures: dict[str, Any], folder: Path) -> None:
    """Draw each method's loss in the cells that have searches, with its time next to it."""
    cells = {name: rows for name, rows in figures["cells"].items() if "DiLoCo" in rows}
    figure, panels = style.panels(2, math.ceil(len(cells) / 2), width=4.6, height=2.1)
    for axes in panels.flat[len(cells) :]:
        axes.remove()
    for axes, (name, rows) in zip(panels.flat, cells.items(), strict=False):
        losses = [row["loss"] for row in rows.values()]
        colours = [style.VERMILION if each == "gossip" else style.BLUE for each in rows]
        axes.scatter(losses, [*rows], color=colours)
        for place, row in enumerate(rows.values()):
            label = f"{row['seconds']:,.0f} s"
            axes.annotate(label, (row["loss"], place), (7, -3), textcoords="offset points")
        axes.invert_yaxis()
        axes.margins(x=0.25, y=0.15)
        axes.set(title=name, xlabel="held-out loss")
    style.save(figure, folder / "losses.svg")
