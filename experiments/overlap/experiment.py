"""Train with means that take time, and with several ways to use them (see `overlapped`)."""

from __future__ import annotations

from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import merges
from overlapped import simulate_in_equal_time

from decent.dev.reproduce import Progress, style

Figures = dict[str, Any]
METHOD = f"{Path(__file__).with_name('overlapped.py')}:Overlapped"
AMONG = {
    "all workers": {"method.among": "all"},
    "pairs": {"method.among": "neighbours", "method.rounds": "random_matching"},
}
NO_DELAY = "no delay"


class Contender(NamedTuple):
    """Means `among` some workers that take `delay` periods, and the way to `update` the models."""

    among: str
    delay: float
    update: str

    @property
    def takes(self) -> str:
        """The delay as text, such as H/2."""
        return {0: "0", 0.5: "H/2", 1: "H"}.get(self.delay, f"{self.delay:g}H")

    def settings(self, period: int) -> Figures:
        """Return the settings of the method, if means usually have this period."""
        delay = round(self.delay * period)
        own: Figures = {
            NO_DELAY: {},
            "blocking": {"waits": delay, "method.period": [period, 2 * period]},
            "overwriting": {
                "method.delay": delay,
                "method.update": "overwriting",
                "method.period": max(period, 2 * delay),  # or no step would be kept
            },
            "eager": {"method.delay": max(delay, period), "method.update": "eager"},
            "delayed": {"method.delay": delay},
            "delayed, in parts": {"method.delay": delay, "method.parts": 16},
        }[self.update]
        return {"method.name": METHOD, **AMONG[self.among], **own}


def measure(settings: Figures, progress: Progress) -> Figures:
    contenders = []
    for among, updates in settings["updates"].items():
        contenders.append(Contender(among, 0, NO_DELAY))
        contenders += [Contender(among, *each) for each in product(settings["delays"], updates)]
    results = []
    tasks = settings["tasks"]
    for k, (task, own) in enumerate(tasks.items()):

        def report(what: str, share: float, k: int = k, task: str = task) -> None:
            progress(f"{task}, {what}", (k + share) / len(tasks))

        found = train(contenders, settings["common"] | own, settings["seeds"], report)
        results += [{"task": task, **each._asdict(), **found[each]} for each in contenders]
    return compare(results)


def train(
    contenders: list[Contender], common: Figures, seeds: int, progress: Progress
) -> dict[Contender, Figures]:
    """Tune each contender on one task. Return the settings that were chosen, and the losses."""
    own = {each: each.settings(common["method.period"]) for each in contenders}
    different = {repr(each): each for each in own.values()}
    found = merges.tune_and_run(
        {"seeds": seeds, "common": common, "contenders": different},
        progress,
        simulate_in_equal_time,
    )
    results = {}
    for contender, given in own.items():
        best, runs = found[repr(given)]
        searched = [key for key, value in (common | given).items() if isinstance(value, list)]
        results[contender] = {
            "chosen": {key: best[key] for key in searched},
            "losses": [run["loss"] for run in runs],
        }
    return results


def compare(results: list[Figures]) -> Figures:
    """Return the table, and each loss `over` that of DiLoCo without a delay, which is the first."""
    rows: dict[Contender, Figures] = {}
    over: Figures = {}
    diloco: dict[str, float] = {}
    for each in results:
        task = each["task"]
        contender = Contender(each["among"], each["delay"], each["update"])
        among, _, update = contender
        names = {"mean of": among, "takes": contender.takes, "update": update}
        rows.setdefault(contender, names)[task] = merges.format_estimate(each["losses"], 3)
        loss = fmean(each["losses"])
        by_delay = over.setdefault(task, {}).setdefault(among, {}).setdefault(update, {})
        by_delay[contender.takes] = loss / diloco.setdefault(task, loss)
    return {"table": [*rows.values()], "over": over, "results": results}


def plot(figures: Figures, folder: Path) -> None:
    over = figures["over"]
    figure, _ = style.panels(len(over), len(AMONG), width=3.6, height=2.9)
    for axes, (among, task) in zip(figure.axes, product(AMONG, over), strict=True):
        updates = dict(over[task][among])
        start = updates.pop(NO_DELAY)
        for update, by_delay in updates.items():
            points = start | by_delay
            style.line(axes, range(len(points)), [*points.values()], update)
        axes.set_xticks(range(len(points)), [*points])
        style.finish(
            axes,
            x="steps that a mean takes",
            y="loss over that of DiLoCo",
            title=f"{task}, {among}",
            legend=False,
        )
    lines, names = figure.axes[0].get_legend_handles_labels()
    figure.legend(lines, names, loc="outside upper center", ncols=len(names))
    style.save(figure, folder / "loss.svg")
