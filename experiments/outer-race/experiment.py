"""Compare the time to an accuracy, over links of several speeds, with and without a slow worker."""

from __future__ import annotations

from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import merges
from virtual_race import race, seconds

from decent.reproduce import Progress, style

Figures = dict[str, Any]


class Cell(NamedTuple):
    """Links of `mbps`, and one worker that is `slower` than the others."""

    slower: float
    mbps: float

    def __str__(self) -> str:
        slow = f", one worker {self.slower} × slower" if self.slower > 1 else ""
        return f"{self.mbps} Mbit/s{slow}"


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    contenders = settings["contenders"]
    common = {key: value for key, value in settings.items() if key != "contenders"}
    seeds = range(settings["seeds"])
    cells = [Cell(*each) for each in product(settings["slower"], settings["speeds"])]
    tried = {
        (name, cell): [
            [common | each | cell._asdict() | {"seed": seed} for seed in seeds]
            for each in merges.combinations(own)
        ]
        for name, own in contenders.items()
        for cell in cells
    }
    everything = {_key(each): each for own in tried.values() for races in own for each in races}
    results = merges.simulate_all([*everything.values()], progress, run=race)
    found = dict(zip(everything, results, strict=True))

    best: dict[str, dict[str, Figures]] = {name: {} for name in contenders}
    for (name, cell), own in tried.items():
        times = [[seconds(found[_key(each)], each) for each in races] for races in own]
        k = min(range(len(own)), key=lambda k: fmean(times[k]))
        races = [found[_key(each)] for each in own[k]]
        best[name][str(cell)] = {
            "seconds": times[k],
            "merge_s": [each["merge_s"] for each in races],
            "steps": [each["steps"] for each in races],
            "accuracy": [each["accuracy"] for each in races],
            "chosen": {
                key: own[k][0][key]
                for key, value in contenders[name].items()
                if isinstance(value, list)
            },
        }
    return compare(best, settings["most"])


def compare(best: dict[str, dict[str, Figures]], most: int) -> Figures:
    """Return the figures of all contenders, and how the last one, the default, compares."""
    times = {
        name: {cell: fmean(each["seconds"]) for cell, each in own.items()}
        for name, own in best.items()
    }
    diloco, *_, default = times.values()
    *_, of_default = best.values()
    merged = {cell: default[cell] + fmean(of_default[cell]["merge_s"]) for cell in default}
    return {
        "table": make_table(best, most),
        "faster": {cell: diloco[cell] / default[cell] for cell in default},
        "faster_with_merge": {cell: diloco[cell] / merged[cell] for cell in default},
        "behind_best": max(
            default[cell] / min(each[cell] for each in times.values()) for cell in default
        ),
        "best": best,
    }


def make_table(best: dict[str, dict[str, Figures]], most: int) -> list[Figures]:
    """Return the mean seconds, or a bound if a contender has used all its steps, and then those of
    the merge."""

    def describe(own: Figures) -> str:
        merge = f" (+ {fmean(own['merge_s']):.1f})" if any(own["merge_s"]) else ""
        if max(own["steps"]) >= most:
            return f"> {min(own['seconds']):.1f}{merge}"
        return merges.format_estimate(own["seconds"]) + merge

    return [
        {"contender": name} | {cell: describe(each) for cell, each in own.items()}
        for name, own in best.items()
    ]


def _key(own: Figures) -> str:
    """Return a key of the race. In lockstep, the steps do not depend on the links."""
    return repr(own | {"slower": 1, "mbps": 1, "codec": ""} if own["waits"] else own)


def plot(figures: Figures, folder: Path) -> None:
    figure, axes = style.panels(1, width=7.2, height=4.2)
    contenders = figures["best"]
    colours = (style.VERMILION, style.ORANGE, style.GREY, style.SKY, style.BLUE)
    width = 0.8 / len(contenders)
    for k, (name, own) in enumerate(contenders.items()):
        places = [place + width * k for place in range(len(own))]
        times = [fmean(each["seconds"]) for each in own.values()]
        merges_s = [fmean(each["merge_s"]) for each in own.values()]
        look = {"height": 0.9 * width, "color": colours[k]}
        axes.barh(places, times, label=name, **look)
        axes.barh(places, merges_s, left=times, alpha=0.35, **look)
    names = [cell.replace(", ", "\n") for cell in own]
    axes.set_yticks([place + 0.4 for place in range(len(own))], names)
    axes.invert_yaxis()
    axes.set_xlim(right=1.1 * axes.get_xlim()[1])  # room for the legend
    style.finish(axes, x="seconds to the target, and in pale those of a final merge", y="")
    style.save(figure, folder / "time.svg")
