"""Find how long a step of a rival takes: from a few paced steps, or else from its bytes."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace
from race.cells import Cell, Trial, Uplink
from race.ledger import Result
from race.losses import Losses
from race.script import UNTIMED_STEPS

STEPS = 6
LONGEST_TRANSFER_S = 1.0
"""An exchange whose bytes alone take longer is calculated."""
FORWARD_SHARE = 1 / 3


class StepTime(NamedTuple):
    """The mean time of a step, and whether it was calculated in place of measured."""

    seconds: float
    is_calculated: bool = False


@dataclass
class Times:
    """The times of steps, each measured when it is first needed."""

    losses: Losses

    def alone(self, cell: Cell) -> float:
        """Return the seconds of a step of one machine."""
        trial = replace(_short_trial(cell), step_s=cell.step_s)
        return self._fastest_step(trial, None)

    def of_rival(self, cell: Cell, rival: str, setting: int) -> StepTime:
        """Return the mean time of a rival's step."""
        if rival != "local":
            return self._with_exchange(cell, rival, setting)
        steps = cell.model.steps * cell.job.length
        share = math.ceil(steps / setting) / steps
        exchanging = self._with_exchange(cell, rival, 1)
        seconds = share * exchanging.seconds + (1 - share) * self._computing_s(cell)
        return StepTime(seconds, exchanging.is_calculated)

    def of_whole_run(self, cell: Cell, rival: str) -> float:
        """Return the mean step of a rival's complete runs, which are timed like those of decent."""
        trial = cell.model.trial(cell.model.lr, seed=0)
        trial = replace(trial, contender=rival, machines=cell.machines, step_s=cell.step_s)
        runs_s = np.array(self._steps_s(trial, cell.emulated_link))
        return float(runs_s[:, UNTIMED_STEPS - 1 :].mean())

    def _computing_s(self, cell: Cell) -> float:
        """Return a machine's part of the pace, plus what is not paced, such as the optimizer."""
        return cell.part_s + self.alone(cell) - cell.step_s

    def _with_exchange(self, cell: Cell, rival: str, setting: int) -> StepTime:
        trial = replace(_short_trial(cell), contender=rival, setting=setting)
        link = cell.emulated_link
        transfer_s = all_reduce_s(self.reduced_bytes(cell, rival, setting), cell.machines, link)
        if transfer_s <= LONGEST_TRANSFER_S:
            trial = replace(trial, machines=cell.machines, step_s=cell.step_s)
            return StepTime(self._fastest_step(trial, link))
        seconds = self._computing_s(cell) + transfer_s
        if rival != "local":  # the whole backward pass is taken to overlap with the transfer
            seconds -= (1 - FORWARD_SHARE) * cell.part_s
        return StepTime(seconds, is_calculated=True)

    def reduced_bytes(self, cell: Cell, rival: str, setting: int) -> int:
        """Return the bytes that a rival passes to all-reduce in one exchange."""
        trial = replace(_short_trial(cell), contender=rival, setting=setting, steps=3)
        return self.losses.result(trial)["bytes"]

    def _fastest_step(self, trial: Trial, link: Uplink | None) -> float:
        """Return the fastest step of all repetitions, because other load only adds time."""
        return min(map(min, self._steps_s(trial, link)))

    def _steps_s(self, trial: Trial, link: Uplink | None) -> list[list[float]]:
        """Return the times of the steps in each repetition."""

        def measure() -> Result:
            ends_s = [each["ends_s"] for each in self.losses.ranks.run(trial, link)]
            return {"steps_s": np.diff(np.mean(ends_s, axis=0)).round(5).tolist()}

        given = {"trial": trial, "link": link}
        ledger = self.losses.ledger
        ledger.get("times", given, measure)
        return [each["steps_s"] for each in ledger.repetitions("times", given)]


def all_reduce_s(size: int, machines: int, link: Uplink) -> float:
    """Return the time of an ideal all-reduce of `size` bytes, without headers or latency."""
    return 2 * (machines - 1) / machines * 8 * size / (1e6 * link.mbps)


def _short_trial(cell: Cell) -> Trial:
    return replace(cell.model.trial(cell.model.lr, seed=0), steps=STEPS)
