"""Compare experts with one model on the pixels of Fashion-MNIST, each with its own search."""

import os
from collections.abc import Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from dataclasses import asdict, replace
from multiprocessing import get_context
from pathlib import Path
from statistics import mean, stdev
from typing import Any

import msgspec
import plots
from clothes_trials import Figures, Trial, load_judge, run_trial

from decent.observe import style
from experiments.tools.reproduce import Progress

DEFAULT = "experts from a common model"
DISTANCE = "Fréchet distance"
Results = dict[Trial, Figures]


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    base = msgspec.convert(settings["trial"], Trial)
    judge = load_judge(base.judge_epochs)
    starts = {name: _changed(base, drawn=0, **own) for name, own in settings["contenders"].items()}
    with ProcessPoolExecutor(os.cpu_count(), get_context("spawn")) as pool:
        searches = _search(starts, settings["search_rounds"], pool, progress)
        tuned = {name: replace(_best(tried), drawn=base.drawn) for name, tried in searches.items()}
        trials = _final_trials(base, tuned, settings)
        every = [trial for own in trials.values() for trial in own]
        results = _run_all(every, pool, lambda action, share: progress(action, 0.4 + 0.6 * share))
    runs = {name: [results[trial] for trial in own] for name, own in trials.items()}
    return {
        "accuracy": judge.accuracy,
        "floor": judge.distance(judge.data.rows(slice(base.drawn))),
        "searches": {name: _describe_search(tried) for name, tried in searches.items()},
        "unfinished_searches": sum(bool(_untried(searches, name)) for name in searches),
        "runs": runs,
        "least_lead": {name: _least_lead(runs[DEFAULT], runs[name]) for name in tuned},
        "table": [_row(name, trials[name][0], own, runs[DEFAULT][0]) for name, own in runs.items()],
    }


def _changed(trial: Trial, **changes: Any) -> Trial:
    return msgspec.convert(asdict(trial) | changes, Trial)


def _run_all(trials: Sequence[Trial], pool: Executor, progress: Progress) -> Results:
    """Run the trials side by side."""
    results = {}
    for trial, figures in zip(trials, pool.map(run_trial, trials), strict=True):
        results[trial] = figures
        progress(f"training {len(results)} of {len(trials)}", len(results) / len(trials))
    return results


def _search(
    starts: dict[str, Trial], rounds: int, pool: Executor, progress: Progress
) -> dict[str, Results]:
    """Double and halve each contender's learning rate and batch size until all four are worse.

    Each also tries the best point of the default, in case its own search has passed that by.
    """
    searches: dict[str, Results] = {name: {} for name in starts}
    due = {name: [trial] for name, trial in starts.items()}
    for _ in range(rounds):
        every = [trial for own in due.values() for trial in own]
        results = _run_all(every, pool, lambda action, share: progress(f"search: {action}", 0))
        for name, own in due.items():
            searches[name] |= {trial: results[trial] for trial in own}
        due = {name: _untried(searches, name)[:1] for name in searches}
    return searches


def _best(tried: Results) -> Trial:
    return min(tried, key=lambda trial: tried[trial]["loss"])


def _untried(searches: dict[str, Results], name: str) -> list[Trial]:
    """Return the trials that the search of one contender still needs."""
    tried = searches[name]
    best = _best(tried)
    default = _best(searches[DEFAULT])
    neighbours = [
        replace(best, lr=best.lr * 2),
        replace(best, lr=best.lr / 2),
        replace(best, batch_size=best.batch_size // 2),
        replace(best, batch_size=best.batch_size * 2),
        replace(best, lr=default.lr, batch_size=default.batch_size),
    ]
    return [trial for trial in neighbours if trial not in tried]


def _describe_search(tried: Results) -> list[Figures]:
    return [
        {"lr": trial.lr, "batch_size": trial.batch_size, "loss": figures["loss"]}
        for trial, figures in tried.items()
    ]


def _final_trials(
    base: Trial, tuned: dict[str, Trial], settings: dict[str, Any]
) -> dict[str, list[Trial]]:
    """Return the contenders with all seeds, and the variants of `base` with the first."""
    seeds = settings["seeds"]
    trials = {name: [replace(own, seed=seed) for seed in seeds] for name, own in tuned.items()}
    for name, changes in settings["variants"].items():
        trials[name] = [_changed(base, seed=seeds[0], **changes)]
    trials[DEFAULT][0] = _changed(trials[DEFAULT][0], strategies=settings["strategies"])
    return trials


def _least_lead(ours: list[Figures], theirs: list[Figures]) -> dict[str, float]:
    """Return by how much our worst seed beats their best."""
    return {
        key: min(run[key] for run in theirs) - max(run[key] for run in ours)
        for key in ("loss", "distance")
    }


def _row(name: str, trial: Trial, runs: list[Figures], default: Figures) -> Figures:
    def estimate(key: str) -> dict[str, float]:
        values = [run[key] for run in runs]
        return {"mean": mean(values), "spread": stdev(values) if len(values) > 1 else 0.0}

    return {
        "model": name,
        "loss": estimate("loss"),
        DISTANCE: estimate("distance"),
        "FLOPs": round(runs[0]["flops"] / default["flops"], 2),
        "time": round(runs[0]["serial_flops"] / default["serial_flops"], 2),
        "seconds": round(estimate("seconds")["mean"]),
        "batch": trial.batch_size,
        "learning rate": trial.lr,
    }


def plot(figures: Figures, folder: Path) -> None:
    _plot_searches(figures["searches"], folder / "search.svg")
    _plot_strategies(figures["runs"][DEFAULT][0]["strategies"], folder / "strategies.svg")


def _plot_searches(searches: dict[str, list[Figures]], path: Path) -> None:
    figure, panels = style.panels(2, 2)
    for axes, (name, points) in zip(panels.flat, searches.items(), strict=True):
        for size in sorted({point["batch_size"] for point in points}):
            own = sorted(
                (each["lr"], each["loss"]) for each in points if each["batch_size"] == size
            )
            rates, losses = zip(*own, strict=True)
            plots.line(axes, rates, losses, f"batch {size}")
        ticks = sorted({point["lr"] for point in points})
        plots.finish(axes, x="learning rate", y="validation loss", title=name, log="x", ticks=ticks)
    style.save(figure, path)


def _plot_strategies(strategies: Figures, path: Path) -> None:
    figure, panels = style.panels(3, width=3.6, height=2.4)
    columns = {
        "with the class": f"{DISTANCE}, with the class",
        "without the class": f"{DISTANCE}, without it",
        "experts per step": "experts per step, with the class",
    }
    for axes, (key, label) in zip(panels, columns.items(), strict=True):
        rows = [
            {"name": name, label: {"mean": own[key], "spread": 0.0}}
            for name, own in strategies.items()
        ]
        plots.bars(axes, rows, "name", label, marked="nucleus:0.9")
    style.save(figure, path)
