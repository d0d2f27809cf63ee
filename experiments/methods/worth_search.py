"""Tune each contender on one seed, and measure its worth on others."""

import math
from collections.abc import Callable, Sequence
from dataclasses import astuple, replace
from pathlib import Path
from statistics import fmean

import numpy as np
import virtual_workers
from methods.rivals import RIVALS, ROUND_TRIP_S, Result, Run

from experiments.tools.reproduce.provenance import (
    PACKAGE,
    KeptResults,
    digest_code,
    digest_experiment,
)

SEARCH_SEED = 100
RUNG = 1.6
"""the ratio of two neighbours among the learning rates"""
OPTIONS = {
    "Streaming DiLoCo": (0.0, 0.3, 0.6, 0.8, 0.9, 0.95),
    "SparseLoCo": (0.35, 0.5, 0.7, 1.0, 1.4, 2.0, 2.8, 4.0),
}
"""the values of a contender's `option`; the search begins in the middle"""
HERE = Path(__file__).parent
RIVALS_CODE = [
    HERE / "rivals.py",
    HERE.parent / "problems.py",
    *(PACKAGE / name for name in ("tasks", "model", "learning/optimizer.py", "schedule/base.py")),
]
"""what the rivals run, so that a change of decent's workers does not repeat their searches"""


def default(run: Run) -> Result:
    """Run decent's workers with nothing set."""
    learners = run.learners()
    outcome = virtual_workers.train(
        learners,
        [f"work.data={run.data}"],
        steps=run.steps,
        bits=run.bits,
        seed=run.seed,
        speeds=run.paces(),
        round_trip_s=ROUND_TRIP_S,
    )
    loss = math.inf if outcome.model is None else learners[0].loss_of(outcome.model)
    return Result(loss, outcome.seconds)


class Runs:
    """Makes each run once, and calls `on_run` before."""

    def __init__(self, kept: KeptResults, on_run: Callable[[Run], None]) -> None:
        self._kept = kept
        self._on_run = on_run
        self._own_code = digest_experiment(HERE)
        self._rivals_code = digest_code(RIVALS_CODE)

    def result(self, run: Run) -> Result:
        """Return the result of a run."""
        is_own = run.contender == "default"

        def compute() -> Result:
            self._on_run(run)
            return default(run) if is_own else RIVALS[run.contender](run)

        code = self._own_code if is_own else self._rivals_code
        return Result(*self._kept.get(code, astuple(run), compute))

    def tuned(self, run: Run) -> Run:
        """Return `run` with the option, and then the learning rate, that give the lowest loss. The
        search begins at the run's rate, and ends where both neighbours are worse."""
        run = replace(run, seed=SEARCH_SEED)
        options = OPTIONS.get(run.contender)
        if options is not None:
            run = self._climb([replace(run, option=option) for option in options])
        return self._climb([replace(run, lr=_rung(run.lr, k)) for k in range(-6, 7)])

    def _climb(self, ladder: Sequence[Run]) -> Run:
        """Return a run that is better than its neighbours, starting in the middle."""
        at = (len(ladder) - 1) // 2
        while True:
            near = [k for k in (at, at - 1, at + 1) if 0 <= k < len(ladder)]
            best = min(near, key=lambda k: self.result(ladder[k]).loss)
            if best == at:
                return ladder[at]
            at = best


def _rung(lr: float, k: int) -> float:
    """Return the learning rate that is k places above `lr` among the powers of `RUNG`."""
    return float(f"{RUNG ** (round(math.log(lr, RUNG)) + k):.3g}")


class Alone:
    """One machine, tuned and trained for each of several `lengths`, with a complete schedule."""

    def __init__(self, runs: Runs, run: Run, lengths: Sequence[int], seeds: Sequence[int]) -> None:
        self.tuned = {steps: runs.tuned(replace(run, steps=steps)) for steps in lengths}
        self.losses = {
            steps: fmean(runs.result(replace(tuned, seed=seed)).loss for seed in seeds)
            for steps, tuned in self.tuned.items()
        }

    def seconds_to(self, loss: float) -> float:
        """Return how long it trains for this loss: linear in the logarithm of the steps, and beyond
        the measured lengths along the nearest two."""
        losses = np.array([*self.losses.values()])[::-1]
        logs = np.log([*self.losses])[::-1]
        k = int(np.clip(np.searchsorted(losses, loss), 1, len(losses) - 1))
        slope = (logs[k] - logs[k - 1]) / (losses[k] - losses[k - 1])
        return math.exp(logs[k] + slope * (loss - losses[k]))

    def worth_of(self, result: Result) -> float:
        """Return the time that this machine needs for a run's loss, divided by the run's time."""
        return self.seconds_to(result.loss) / result.seconds
