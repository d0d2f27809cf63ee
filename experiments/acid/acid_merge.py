"""Compare two models at the end of a run of A²CiD²: the mean of x, and the mean of (x + x̃)/2.

Drift does not change x + x̃, and exchanges do not change the sum of each slot over the workers. So

    c̄ = (1/n) Σ_i (x_i + x̃_i)/2

is changed only by gradients. The mean of x is x̄ = c̄ − w̄/2 with w = x̃ − x, and w̄ is 0 only if
all workers drift by the same clock. Each worker counts its own steps, so w̄ is not 0 if they differ
in speed. Both models come from the same run of real workers over modelled links. `loss` is the
task's measure with that name, or for convex tasks the `gap` to the optimum.
"""

from itertools import product
from pathlib import Path
from statistics import fmean, median, stdev
from typing import Any

import numpy as np
import plots
from numpy.typing import NDArray

from decent.config import Config, from_dict
from decent.errors import TaskError
from decent.learning.task import complete_config, load
from decent.observe import style
from decent.simulation.network_run import NetworkRun
from experiments.tools.reproduce import Progress

Figures = dict[str, Any]


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    cases = list(product(*(settings[key] for key in ("tasks", "graphs", "rates", "spreads"))))
    rows: list[Figures] = []
    skipped: Figures = {}
    for k, (task, graph, rate, spread) in enumerate(cases):
        progress(
            f"{task['name']}, {graph}, {rate} models per step, spread {spread}", k / len(cases)
        )
        try:
            load(task["name"], 0)
        except TaskError as error:
            skipped[task["name"]] = str(error)
            continue
        rows.append(_case(settings, task, graph, rate, spread))
    return {
        "rows": rows,
        "skipped": skipped,
        **_summarise(rows),
        "table": [_row(row) for row in rows],
    }


def _summarise(rows: list[Figures]) -> Figures:
    """Compare the losses of (x + x̃)/2 and x over all cases.

    worse     share of the cases with different speeds in which it is higher by two standard errors
    by        median of how much higher it is there, relative to the loss of x
    better    how much lower it is at most, in all cases
    """
    unequal = [row for row in rows if row["spread"]]
    return {
        "worse": fmean(row["more loss"] > 2 * row["error"] for row in unequal),
        "by": median(row["more loss"] / row["x loss"] for row in unequal),
        "better": max(-row["more loss"] / row["x loss"] for row in rows),
    }


def _case(settings: Figures, task: Figures, graph: str, rate: float, spread: float) -> Figures:
    """Return the mean results of both models, and the difference of their losses in each run."""
    config = {
        "workers": settings["workers"], "steps": task["steps"], "dynamics": "a2cid2",
        "task": {"name": task["name"], **task["options"]},
        "topology": {"name": graph, "rate": rate}, "runtime": {"ledger": False},
        "simulation": {"step_spread": spread},
    }  # fmt: skip
    runs = [_run(from_dict({**config, "seed": seed})) for seed in range(settings["seeds"])]
    more = [run["mean"]["loss"] - run["x"]["loss"] for run in runs]
    error = stdev(more) / len(more) ** 0.5
    names = [name for name in ("loss", "accuracy") if name in runs[0]["x"]]
    return {
        "task": task["name"], "steps": task["steps"], "graph": graph, "rate": rate,
        "spread": spread, "apart": fmean(run["apart"] for run in runs),
        "more loss": fmean(more), "error": error,
        **{f"{of} {name}": fmean(run[of][name] for run in runs)
           for of in ("x", "mean") for name in names},
    }  # fmt: skip


def _run(config: Config) -> Figures:
    """Evaluate both models of one run, and return their distance relative to that of the
    workers."""
    workers = config.make_topology().n
    run = NetworkRun(complete_config(config, workers), None)
    run.cluster.run()
    states = np.stack([worker.slots.in_original_basis() for worker in run.cluster.workers.values()])
    run.close()
    x = states[:, 0].mean(0)
    mean = states.mean((0, 1))
    consensus = float(np.square(states[:, 0] - x).sum(1).mean())
    apart = float(np.square(x - mean).sum() / max(consensus, 1e-30)) ** 0.5
    return {"x": _evaluate(run, x), "mean": _evaluate(run, mean), "apart": apart}


def _evaluate(run: NetworkRun, vector: NDArray[np.floating]) -> dict[str, float]:
    """Return the measures of the model with these parameters."""
    run.cluster.workers[0].slots.array[0] = vector
    found = run.trainers[0].evaluate()
    return {"loss": found["gap"], **found} if "loss" not in found else found


def _row(row: Figures) -> Figures:
    return {
        "": f"{row['task']}, {row['steps']} steps, {row['graph']}, {row['rate']} models per step",
        "spread of pace": row["spread"], "apart": row["apart"],
        "loss, x": row["x loss"], "loss, (x + x̃)/2": row["mean loss"],
        "more": row["more loss"], "±": row["error"],
        "accuracy, x": row.get("x accuracy"), "accuracy, (x + x̃)/2": row.get("mean accuracy"),
    }  # fmt: skip


def plot(figures: Figures, folder: Path) -> None:
    rows = figures["rows"]
    spreads = sorted({row["spread"] for row in rows})
    figure, grid = style.panels(len(spreads))
    for axes, spread in zip(np.ravel(grid), spreads, strict=True):
        own = [row for row in rows if row["spread"] == spread]
        shares = [row["more loss"] / row["x loss"] for row in own]
        errors = [2 * row["error"] / row["x loss"] for row in own]
        positions = range(len(own))
        axes.errorbar(shares, positions, xerr=errors, fmt="o", color=style.CYCLE[0], ms=4)
        axes.axvline(0, color="0.6", lw=1)
        axes.set_yticks(list(positions), [f"{r['task']} {r['graph']} {r['rate']}" for r in own])
        plots.finish(axes, x="more loss, as a share", y="", title=f"spread of pace {spread}")
    style.save(figure, folder / "merge.svg")
