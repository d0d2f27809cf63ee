"""Simulate runs with given settings, as many at a time as there are cores."""

import json
import math
import os
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from itertools import product
from multiprocessing import get_context
from statistics import fmean, stdev
from typing import Any

from decent import config as configs
from decent.simulation import simulate
from experiments.tools.reproduce import Progress

Figures = dict[str, Any]
Run = Callable[[Figures], Figures]
SEARCH = 100
"""the seed with which settings are selected"""


def simulate_all(
    configurations: Sequence[Figures],
    progress: Progress,
    what: str = "runs",
    run: Run | None = None,
) -> list[Figures]:
    """Return the result of a `run` for each configuration, whose keys may have dots.

    loss             of the merged model
    merged, local    accuracy of the merged model and mean of the local ones in percent, if the
                     task has an accuracy
    sent             models that a worker has sent
    """
    run = run or simulate_one
    spawned = get_context("spawn")
    with ProcessPoolExecutor(os.cpu_count(), mp_context=spawned) as pool:
        positions = {pool.submit(run, each): k for k, each in enumerate(configurations)}
        results: list[Figures] = [{}] * len(configurations)
        for done, future in enumerate(as_completed(positions)):
            results[positions[future]] = future.result()
            progress(what, (done + 1) / len(configurations))
    return results


def tune_and_run(
    settings: Figures, progress: Progress, run: Run | None = None
) -> dict[str, tuple[Figures, list[Figures]]]:
    """Return the best settings of each of the `contenders`, and its results with `seeds` seeds.

    A setting may be a list of values, also if it is `common` to all contenders. Each contender then
    has the value that is best for it with the seed `SEARCH`.
    """
    candidates = {
        name: [*combinations(settings["common"] | own)]
        for name, own in settings["contenders"].items()
    }
    searched = [(name, each) for name, own in candidates.items() if len(own) > 1 for each in own]
    found = simulate_all([each | {"seed": SEARCH} for _, each in searched], progress, "search", run)
    best = {name: (math.inf, own[0]) for name, own in candidates.items()}
    for (name, each), result in zip(searched, found, strict=True):
        best[name] = min(best[name], (result["loss"], each), key=lambda pair: pair[0])
    runs = [(name, seed) for name in best for seed in range(settings["seeds"])]
    results = simulate_all(
        [best[name][1] | {"seed": seed} for name, seed in runs], progress, run=run
    )
    results_of: dict[str, list[Figures]] = {name: [] for name in best}
    for (name, _), result in zip(runs, results, strict=True):
        results_of[name].append(result)
    return {name: (chosen, results_of[name]) for name, (_, chosen) in best.items()}


def combinations(given: Figures) -> Iterator[Figures]:
    """Yield the settings with each combination of values out of the lists."""
    lists = [each if isinstance(each, list) else [each] for each in given.values()]
    return (dict(zip(given, each, strict=True)) for each in product(*lists))


def simulate_one(given: Figures) -> Figures:
    """Return the result of one configuration, as `simulate_all` does."""
    outcome = simulate(configs.load(None, as_overrides(given)))
    if "ideal" in outcome:
        sent = 2 * outcome["ideal"]["exchanges"] / len(outcome["results"])
    else:
        sent = fmean(result["stats"]["models_sent"] for result in outcome["results"])
    found = {"loss": outcome["merged"]["loss"], "sent": sent}
    if "accuracy" in outcome["merged"]:
        local = fmean(result["metrics"]["accuracy"] for result in outcome["results"])
        found |= {"merged": 100 * outcome["merged"]["accuracy"], "local": 100 * local}
    return found


def as_overrides(settings: Figures) -> list[str]:
    """Return settings as `--set` takes them."""
    return [f"{key}={_toml(value)}" for key, value in settings.items()]


def _toml(value: Any) -> str:
    """Return a value as TOML, on one line."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key} = {_toml(each)}" for key, each in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(_toml, value)) + "]"
    return json.dumps(value)


def format_estimate(values: Sequence[float], digits: int = 1) -> str:
    """Return the mean and the standard deviation as text, such as "0.52 ± 0.03"."""
    deviation = stdev(values) if len(values) > 1 else 0
    return f"{fmean(values):.{digits}f} ± {deviation:.{digits}f}"
