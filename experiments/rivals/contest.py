"""Search each contender's settings on one seed, and measure them on another."""

from collections.abc import Callable
from typing import NamedTuple

from experiments.rivals.contenders import CONTENDERS, RATES_ALONE, SEARCH_SEED, STEPS
from experiments.rivals.records import Outcome, Run, Settings
from experiments.rivals.speedups import calculated_seconds, seconds_alone

SLOW_MBPS, SLOW_RATE = 4.5, 0.5
"""Below half a bit, decent gets this share of one machine's rate, as in experiments/methods."""


class Trial(NamedTuple):
    """One trial of the search: its settings, and their result on one uplink."""

    settings: Settings
    loss: float
    seconds: float
    speedup: float


class Contest:
    """The rules. `outcome_of` makes a run, or knows its outcome already."""

    def __init__(self, outcome_of: Callable[[Run], Outcome]) -> None:
        self._outcome_of = outcome_of

    def best_alone(self, steps: int) -> Settings:
        """Return the settings with which one machine reaches the lowest loss in these steps."""
        return min(
            ({"rate": rate} for rate in RATES_ALONE[steps]),
            key=lambda each: self._outcome_of(Run("alone", each, SEARCH_SEED, steps)).loss,
        )

    def losses_alone(self, seed: int) -> dict[int, float]:
        """Return one machine's loss after trainings of several lengths."""
        runs = [Run("alone", self.best_alone(steps), seed, steps) for steps in RATES_ALONE]
        return {run.steps: self._outcome_of(run).loss for run in runs}

    def speedup(self, loss: float, seconds: float, seed: int) -> float:
        return seconds_alone(loss, self.losses_alone(seed)) / seconds

    def search(self, name: str, mbps: float) -> list[Trial]:
        """Return the trials of a rival on an uplink."""
        trials = []
        for settings in CONTENDERS[name].candidates:
            run = Run(name, settings, SEARCH_SEED, STEPS)
            outcome = self._outcome_of(run)
            seconds = calculated_seconds(run, outcome.sent_mb, mbps)
            speedup = self.speedup(outcome.loss, seconds, SEARCH_SEED)
            trials.append(Trial(settings, outcome.loss, seconds, speedup))
        return trials

    def reported_run(self, name: str, mbps: float, seed: int) -> Run:
        """Return the run that the table shows. decent has no search of its own."""
        if CONTENDERS[name].is_decent:
            share = SLOW_RATE if mbps < SLOW_MBPS else 1.0
            settings = {"rate": share * self.best_alone(STEPS)["rate"]}
        else:
            settings = max(self.search(name, mbps), key=lambda each: each.speedup).settings
        return Run(name, settings, seed, STEPS, mbps)
