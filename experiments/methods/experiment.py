"""Compare the methods of `--averaging` on the same divided batches, in virtual time."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import astuple, dataclass, replace
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

import msgspec
import numpy as np
from methods import published
from methods.cells import Cell, Result, alone, together

from decent.observe import style
from experiments.tools.reproduce.provenance import KeptResults, digest_experiment

SEARCH_SEED = 100
GOSSIP = "averaging=gossip"
WORDS = {
    "all": [],
    "all, late": ["exchange.wait=0"],
    "all, waiting": ["exchange.wait=0.25"],
    "gossip": [GOSSIP],
    "gossip, late": [GOSSIP, "exchange.wait=0"],
    "gossip, waiting": [GOSSIP, "exchange.wait=0.25"],
    "gossip, uncorrected": [GOSSIP],
    "gossip with A²CiD²": [GOSSIP, "dynamics=a2cid2"],
    "diloco": ["averaging=diloco"],
    "once": ["averaging=once"],
}
"""decent's contenders. All others are in `published`"""
RATES = (0.25, 0.35, 0.5, 0.7, 1, 1.4, 2, 2.8, 4, 5.6, 8)
"""factors of the cell's learning rate"""
EVERY = (5, 10, 20, 34, 50, 100)
MOMENTA = (0.0, 0.3, 0.5, 0.7, 0.9)
SEARCHES: dict[str, dict[str, Sequence[float]]] = {
    "alone": {"rate": RATES},
    "blocking local SGD": {"every": EVERY, "rate": RATES},
    "blocking DiLoCo": {
        "every": EVERY,
        "momentum": MOMENTA,
        "outer": (0.35, 0.5, 0.7, 1.0, 1.4),
        "rate": RATES,
    },
    "Streaming DiLoCo": {"momentum": MOMENTA, "rate": RATES},
}
"""Each search begins in the middle. decent keeps the cell's rate."""
BUDGETS = (1, 1 / 2, 1 / 4, 1 / 8)
"""the shares of the steps with which one machine is trained"""

Choice = Mapping[str, float]


@dataclass(frozen=True)
class Trainings:
    """Makes each training of one `cell` once."""

    cell: Cell
    kept: KeptResults
    code: str
    searches: Mapping[str, Mapping[str, Sequence[float]]]
    """for each contender, the values of its settings"""

    def once(self, train: Callable[..., Any], cell: Cell, *arguments: Any, **options: Any) -> Any:
        run = [train.__name__, *astuple(cell), *arguments, options]
        return self.kept.get(self.code, run, lambda: train(cell, *arguments, **options))

    def result(self, contender: str, choice: Choice, seed: int) -> Result:
        """Return the result of a contender with the settings `choice`."""
        cell = replace(self.cell, is_corrected=not contender.endswith("uncorrected"))
        options = dict(choice)
        lr = cell.lr * options.pop("rate", 1)
        if contender in WORDS:
            return Result(*self.once(together, cell, lr, seed, WORDS[contender]))
        if contender == "Streaming DiLoCo":
            return Result(*self.once(published.streaming, cell, lr, seed, **options))
        one = Cell(cell.problem, cell.batch, cell.lr, 1, cell.steps)
        if contender.startswith("blocking"):  # whose loss does not depend on the links
            unlinked = replace(one, workers=cell.workers, is_skewed=cell.is_skewed)
            loss = self.once(published.blocking_loss, unlinked, lr, seed, **options)
            return published.blocking(cell, loss, choice["every"])
        loss, *_ = self.once(alone, one, lr, seed)
        if contender == "all-reduce":
            return published.all_reduce(cell, loss)
        return Result(loss, cell.workers * cell.steps)

    def speedup(self, result: Result, seeds: Sequence[int]) -> float:
        """Return the time that one machine needs for a result's loss, divided by its time."""
        losses = []
        times_s = []
        for share in BUDGETS:
            shorter = replace(self, cell=replace(self.cell, steps=round(share * self.cell.steps)))
            one = mean_of([shorter.result("alone", shorter.tuned("alone"), seed) for seed in seeds])
            losses.append(one.loss)
            times_s.append(one.seconds)
            if one.loss >= result.loss:
                return math.exp(np.interp(result.loss, losses, np.log(times_s))) / result.seconds
        return times_s[-1] * losses[-1] / result.loss / result.seconds

    def _cost(self, contender: str, choice: Choice) -> float:
        result = self.result(contender, choice, SEARCH_SEED)
        return result.loss if contender == "alone" else -self.speedup(result, [SEARCH_SEED])

    def tuned(self, contender: str) -> Choice:
        """Improve one setting after the other, until all neighbours are worse."""
        if contender == "all-reduce":
            return self.tuned("alone")
        ladders = self.searches.get(contender, {})
        choice = {key: values[len(values) // 2] for key, values in ladders.items()}
        before = None if any(len(values) > 1 for values in ladders.values()) else choice
        while choice != before:
            before = choice
            for key, values in ladders.items():
                at = values.index(choice[key])
                near = [choice, *(choice | {key: each} for each in values[max(0, at - 1) : at + 2])]
                choice = min(near, key=lambda each: self._cost(contender, each))
        return choice


def mean_of(results: Sequence[Result]) -> Result:
    return Result(*map(fmean, zip(*results, strict=True)))


def measure(settings: dict[str, Any], progress: Callable[[str, float], None]) -> dict[str, Any]:
    kept = KeptResults(settings["keep"])
    code = digest_experiment(Path(__file__).parent)
    cells: dict[str, dict[str, Any]] = {}
    for name, fields in settings["cells"].items():
        searches = SEARCHES if fields.get("searches") else {}
        trainings = Trainings(msgspec.convert(fields, Cell), kept, code, searches)
        seeds = fields.get("seeds", settings["seeds"])
        tuned = [each for each in searches if each != "alone"]
        rows = {}
        for contender in ["alone", *fields["contenders"], "all-reduce", *tuned]:
            progress(f"{name}: {contender}", len(cells) / len(settings["cells"]))
            choice = trainings.tuned(contender)
            results = [trainings.result(contender, choice, seed) for seed in seeds]
            mean = mean_of(results)
            rows[contender] = mean._asdict() | {
                "losses": [each.loss for each in results],
                "choice": choice,
                "speedup": trainings.speedup(mean, seeds),
            }
            rows[contender]["gap"] = mean.loss - rows["alone"]["loss"]
        if {"gossip", "all"} <= rows.keys():
            rows["gossip"]["behind"] = rows["gossip"]["loss"] - rows["all"]["loss"]
            rows["gossip"]["slower"] = rows["gossip"]["seconds"] / rows["all"]["seconds"]
        cells[name] = rows
    table = [_row(name, *each) for name, rows in cells.items() for each in rows.items()]
    return {"cells": cells, "table": table}


def _row(cell: str, contender: str, row: dict[str, Any]) -> dict[str, Any]:
    chosen = [f"{key} {value:g}" for key, value in row["choice"].items()]
    if row["prompt"]:
        chosen.append(f"{100 * row['prompt']:.0f} % of the steps wait")
    spread = f" ± {stdev(row['losses']):.3f}" if len(row["losses"]) > 1 else ""
    return {
        "cell": cell if contender == "alone" else "",
        "method": contender,
        "loss": f"{row['loss']:.3f}{spread}",
        "seconds": round(row["seconds"]),
        "speed-up": f"{row['speedup']:.2f}",
        "bits sent": f"{row['bits']:.2f}",
        "chosen": ", ".join(chosen),
    }


def plot(figures: dict[str, Any], folder: Path) -> None:
    """Draw each method's loss, with its time next to it."""
    cells = figures["cells"]
    figure, panels = style.panels(2, math.ceil(len(cells) / 2), width=4.6, height=2.1)
    for axes in panels.flat[len(cells) :]:
        axes.remove()
    for axes, (name, rows) in zip(panels.flat, cells.items(), strict=False):
        losses = [row["loss"] for row in rows.values()]
        colours = [style.VERMILION if each in WORDS else style.BLUE for each in rows]
        axes.scatter(losses, [*rows], color=colours)
        for place, row in enumerate(rows.values()):
            label = f"{row['seconds']:,.0f} s"
            axes.annotate(label, (row["loss"], place), (7, -3), textcoords="offset points")
        axes.invert_yaxis()
        axes.margins(x=0.25, y=0.15)
        axes.set(title=name, xlabel="held-out loss")
    style.save(figure, folder / "losses.svg")
