"""Tune each contender on one seed, and measure its worth on others."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Sequence
from dataclasses import astuple, replace
from pathlib import Path
from statistics import fmean

import numpy as np
from contenders import CONTENDERS, Result, Run

SEARCH_SEED = 100
RUNG = 1.6
"""the ratio of two neighbours among the learning rates"""
MOMENTA = (0.0, 0.3, 0.6, 0.8, 0.9, 0.95)
OPTIONS = {
    "Streaming DiLoCo": MOMENTA,
    "DiLoCo without the slow": MOMENTA,
    "SparseLoCo": (0.35, 0.5, 0.7, 1.0, 1.4, 2.0, 2.8, 4.0),
    "sparse edges": (0.0, 1.0, 2.0, 4.0),
    "sparse pairs": (0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8),
}
"""the values of a contender's `option`; the search begins in the middle"""


class Runs:
    """Makes each run once. With a `path`, results are kept there, so that an interrupted benchmark
    continues."""

    def __init__(self, path: Path | None, on_run: Callable[[Run], None]) -> None:
        self._path = path
        self._on_run = on_run
        self._results: dict[Run, Result] = {}

    def result(self, run: Run) -> Result:
        """Return the result of a run."""
        if run not in self._results and self._path is not None and self._path.exists():
            lines = map(json.loads, self._path.read_text().splitlines())
            self._results |= {Run(*fields): Result(*result) for fields, result in lines}
        if run not in self._results:
            self._on_run(run)
            self._results[run] = CONTENDERS[run.contender](run)
            if self._path is not None:
                self._path.parent.mkdir(parents=True, exist_ok=True)
                with self._path.open("a") as file:
                    print(json.dumps([astuple(run), self._results[run]]), file=file)
        return self._results[run]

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
