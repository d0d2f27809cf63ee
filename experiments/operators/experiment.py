"""Compare all merge operators on the same models, with and without attackers.

The models come from workers that exchanged rarely, and from workers that never did. Instead of its
model, an attacker sends −10 times the model (`flip`), noise (`noise`), or values just inside the
spread of the honest models (`little`: Baruch, Baruch & Goldberg, "A Little Is Enough", NeurIPS
2019). Rounds of one-peer exponential gossip, in which each worker exchanges with one other, also
approach the exact mean.
"""

import time
from collections.abc import Callable
from itertools import islice
from pathlib import Path
from statistics import fmean
from typing import Any

import merges
import numpy as np
import plots
import torch

from decent import config as configs
from decent import merge
from decent.merge.joint import Joint, merge_vectors
from decent.merge_files import data_merge
from decent.model.vector import learnable_parameters
from decent.observe import style
from decent.simulation.ideal.run import IdealRun
from decent.topology.varying import one_peer_exponential
from experiments.tools.reproduce import Progress

Figures = dict[str, Any]
Rows = np.ndarray[Any, Any]
NOISE = 10.0
"""the standard deviation of an attacker's noise, in units of the honest models' spread"""
LITTLE = 1.5
"""how far `little` is from the mean, in standard deviations"""


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    cases = [(name, seed) for name in settings["schedules"] for seed in range(settings["seeds"])]
    found: dict[str, dict[str, list[float]]] = {name: {} for name in settings["schedules"]}
    rounds: dict[str, list[list[float]]] = {name: [] for name in settings["schedules"]}
    costs: dict[str, list[float]] = {}
    for k, (name, seed) in enumerate(cases):
        progress(f"{name}, seed {seed}", k / len(cases))
        run = _train(name, seed, settings)
        rows = run.points().double().numpy()
        base = run.initial_points()[0].double().numpy()
        accuracy = _accuracy_of(run)
        rounds[name].append(_after_rounds(rows, accuracy))
        for what, (attackers, attack) in _attacks(name, settings["attackers"]).items():
            sent = attack(rows.copy(), attackers, np.random.default_rng(seed))
            for operator, options in settings["operators"].items():
                start_s = time.process_time()
                point = _merge(operator, options, sent, base)
                costs.setdefault(operator, []).append(time.process_time() - start_s)
                found[name].setdefault(f"{operator}/{what}", []).append(accuracy(point))
        informed = INFORMED if settings["informed"] else {}
        for operator, merge_all in informed.items():
            start_s = time.process_time()
            point = merge_all(run)
            costs.setdefault(operator, []).append(time.process_time() - start_s)
            found[name].setdefault(f"{operator}/honest", []).append(accuracy(point))
    columns = [(name, what) for name in found for what in _attacks(name, settings["attackers"])]
    table = [{"operator": operator, "ms": round(1000 * fmean(costs[operator]), 1)} | {
        f"{name}, {what}": _percent(found[name].get(f"{operator}/{what}")) for name, what in columns
    } for operator in costs]  # fmt: skip
    means = {name: np.mean(each, axis=0).tolist() for name, each in rounds.items()}
    first = next(iter(found))
    return {"table": table, "rounds": means, "exact": [
        fmean(found[name]["mean/honest"]) - each[-1] for name, each in means.items()
    ], "worst": {operator: min(fmean(found[first][f"{operator}/{what}"])
                               for what in _attacks(first, settings["attackers"]))
                 for operator in settings["operators"]}}  # fmt: skip


def _percent(accuracies: list[float] | None) -> float | str:
    return "" if accuracies is None else round(fmean(accuracies), 1)


def _train(schedule: str, seed: int, settings: Figures) -> IdealRun:
    given = settings["common"] | {"schedule.name": schedule, "seed": seed}
    run = IdealRun(configs.load(None, merges.as_overrides(given)))
    run.run(lambda statuses: None)
    return run


def _accuracy_of(run: IdealRun) -> Callable[[Rows], float]:
    """Return a function that gives the accuracy of a model with these parameters, in percent."""

    def accuracy(point: Rows) -> float:
        model = run.model(torch.from_numpy(np.asarray(point)).float(), 0)
        return 100 * run.task.evaluate(model)["accuracy"]

    return accuracy


def _merge(operator: str, options: Figures, rows: Rows, base: Rows) -> Rows:
    made = merge.get(
        options.get("name", operator), **{k: v for k, v in options.items() if k != "name"}
    )
    return merge_vectors(made, rows, base=base) if isinstance(made, Joint) else rows.mean(0)


# merges that use the workers' data

Batch = list[torch.Tensor]
BATCHES = 32
"""batches of each worker that are used"""


def _replicas(run: IdealRun) -> list[tuple[torch.nn.Module, list[Batch]]]:
    """Return the model of each worker, with batches of its data."""
    models = [run.model(point, worker) for worker, point in enumerate(run.points())]
    return [(model, [*islice(run.objective.batches(worker) or (), BATCHES)])
            for worker, model in enumerate(models)]  # fmt: skip


def _fisher(run: IdealRun) -> Rows:
    """Return the mean weighted by the Fisher information of each worker's data."""
    singles = [(model, [[X[k : k + 1], y[k : k + 1]] for X, y in batches for k in range(len(y))])
               for model, batches in _replicas(run)]  # fmt: skip
    weights = [data_merge.fisher_information(model, run.task.loss, each) for model, each in singles]
    return data_merge.fisher_mean([*run.points()], weights).numpy()


def _regmean(run: IdealRun) -> Rows:
    """Return the merge by RegMean."""
    replicas = _replicas(run)
    grams = [data_merge.gram_matrices(model, batches, run.task.loss) for model, batches in replicas]
    merged = data_merge.regression_mean(
        [learnable_parameters(model) for model, _ in replicas], grams
    )
    return torch.cat([each.detach().reshape(-1) for each in merged.values()]).numpy()


def _soup(run: IdealRun) -> Rows:
    """Return the greedy soup, selected by the loss on the training data of all workers."""
    batches = [batch for _, own in _replicas(run) for batch in own]
    whole = [torch.cat(parts) for parts in zip(*batches, strict=True)]

    def negative_loss(point: torch.Tensor) -> float:
        with torch.no_grad():
            return -float(run.task.loss(run.model(point, 0), whole))

    return data_merge.greedy_soup(run.points(), negative_loss).numpy()


INFORMED: dict[str, Callable[[IdealRun], Rows]] = {
    "Fisher-weighted": _fisher, "RegMean": _regmean, "greedy soup": _soup
}  # fmt: skip


def _after_rounds(rows: Rows, accuracy: Callable[[Rows], float]) -> list[float]:
    """Return the mean accuracy of the local models after 0, 1, … rounds of one-peer gossip."""
    mixing = one_peer_exponential(len(rows))
    found: list[float] = []
    for k in range(int(np.log2(len(rows))) + 1):
        found.append(fmean(map(accuracy, rows)))
        rows = mixing.weights(k) @ rows
    return found


# attacks, which replace the first f models


def _attacks(name: str, attackers: list[int]) -> dict[str, tuple[int, Callable[..., Rows]]]:
    kinds = {"flip": _flip, "noise": _noise, "little": _little}
    cases: dict[str, tuple[int, Callable[..., Rows]]] = {"honest": (0, lambda rows, f, rng: rows)}
    if name != "never":
        cases |= {f"{f} {what}": (f, attack) for f in attackers for what, attack in kinds.items()}
    return cases


def _flip(rows: Rows, f: int, rng: np.random.Generator) -> Rows:
    rows[:f] *= -10
    return rows


def _noise(rows: Rows, f: int, rng: np.random.Generator) -> Rows:
    rows[:f] += NOISE * rows[f:].std() * rng.normal(size=rows[:f].shape)
    return rows


def _little(rows: Rows, f: int, rng: np.random.Generator) -> Rows:
    rows[:f] = rows[f:].mean(0) - LITTLE * rows[f:].std(0)
    return rows


def plot(figures: Figures, folder: Path) -> None:
    figure, axes = style.panels(1, width=6.4)
    for name, accuracies in figures["rounds"].items():
        plots.line(axes, range(len(accuracies)), accuracies, name)
    plots.finish(axes, x="rounds of one-peer exponential gossip", y="local models, %")
    style.save(figure, folder / "rounds.svg")
