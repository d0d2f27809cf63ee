"""Compare sparse communication and one merge with methods that communicate all the time.

Each contender has the best of the same learning rates, selected with a seed that is not
evaluated. The data of a worker have few classes. Contenders that send at most `budget` models are
compared with synchronous all-reduce.
"""

from functools import partial
from itertools import cycle
from pathlib import Path
from statistics import fmean
from typing import Any

import merges
import plots

from decent.observe import style
from experiments.tools.reproduce import Progress

Figures = dict[str, Any]
SEARCH = 100
"""the seed with which learning rates are selected"""


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    table: list[Figures] = []
    gaps: dict[str, float] = {}
    merged: dict[str, Figures] = {}
    scenes = settings["scenes"]
    for k, (title, scene) in enumerate(scenes.items()):
        part = partial(_report_part, progress, k, len(scenes), title)
        contenders = settings["contenders"] | scene.get("contenders", {})
        names = scene.get("only", [*contenders])
        common = settings["common"] | scene["config"]
        given = {name: common | contenders[name] for name in names}
        rates, seeds = scene["rates"], range(scene["seeds"])
        chosen = dict.fromkeys(names, rates[0])
        if len(rates) > 1:
            chosen = _tune(given, rates, part)
        cases = [(name, seed) for name in names for seed in seeds]
        runs = [_config(given[name], chosen[name], seed) for name, seed in cases]
        found = merges.simulate_all(runs, part)
        merged[title] = {}
        for name in names:
            own = [each for (which, _), each in zip(cases, found, strict=True) if which == name]
            merged[title][name] = fmean(each["merged"] for each in own)
            table.append({
                "data": title, "contender": name, "rate": chosen[name],
                "models sent": own[0]["sent"],
                "local, %": merges.format_estimate([each["local"] for each in own]),
                "merged, %": merges.format_estimate([each["merged"] for each in own]),
            })  # fmt: skip
        rows = [row for row in table if row["data"] == title]
        within = [row["contender"] for row in rows if row["models sent"] <= scene["budget"]]
        best = max(merged[title][name] for name in within)
        gaps[scene["key"]] = merged[title]["all-reduce"] - best
    return {"table": table, "merged": merged, "gap": gaps}


def _report_part(
    progress: Progress, k: int, parts: int, title: str, action: str, share: float
) -> None:
    """Report the progress of scene k."""
    progress(f"{title}, {action}", (k + share) / parts)


def _tune(given: Figures, rates: list[float], progress: Progress) -> dict[str, float]:
    """Return for each contender the learning rate with the best merged model."""
    cases = [(name, rate) for name in given for rate in rates]
    runs = [_config(given[name], rate, SEARCH) for name, rate in cases]
    best: dict[str, tuple[float, float]] = {}
    for (name, rate), each in zip(
        cases, merges.simulate_all(runs, progress, "search"), strict=True
    ):
        best[name] = max(best.get(name, (0.0, rate)), (each["merged"], rate))
    return {name: rate for name, (_, rate) in best.items()}


def _config(given: Figures, rate: float, seed: int) -> Figures:
    """Return the configuration with this learning rate, which Scaffnew also needs."""
    config = given | {"task.lr": rate, "seed": seed}
    if given.get("dynamics.name") == "scaffnew":
        config["dynamics.step"] = rate
    return config


def plot(figures: Figures, folder: Path) -> None:
    scenes = figures["merged"]
    figure, axes = style.panels(len(scenes))
    for scene, panel in zip(scenes, axes if len(scenes) > 1 else [axes], strict=True):
        rows = [row for row in figures["table"] if row["data"] == scene]
        for row, marker in zip(rows, cycle("os^")):  # there are fewer colours than contenders
            sent, accuracy = max(row["models sent"], 1.0), scenes[scene][row["contender"]]
            panel.plot(sent, accuracy, marker, label=row["contender"])
        plots.finish(panel, title=scene, x="models sent", y="merged model, %", log="x")
    style.save(figure, folder / "budget.svg")
