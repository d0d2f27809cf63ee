"""The step sizes of 0.4.0 and 0.5.0. Their recordings depend on every number and rounding here."""

from __future__ import annotations

import math

from decent.worker import Worker
from decent.worker.continuous.drift import DriftCorrection
from decent.worker.continuous.means import ContinuousMeans
from decent.worker.continuous.step_size import RecentUpdates, StepSize
from decent.worker.slots import Array


def use_earlier_rules(worker: Worker) -> None:
    """Give a new worker the step sizes of these releases."""
    if isinstance(worker.means, ContinuousMeans):
        replica = worker.means.replica
        step_size = EarlierStepSize(replica.workers, replica.slots.values, replica.step_size.power)
        replica.step_size = step_size
        replica.drift = step_size.drift


class EarlierStepSize(StepSize):
    """Smooths R, and has exponents for each optimizer and for collectors."""

    def __init__(self, workers: int, values: int, power: float) -> None:
        super().__init__(workers, values, power)
        self.drift = EarlierDriftCorrection(workers, values)

    def on_update(self, origin: int, positions: Array | range, values: Array) -> None:
        super().on_update(origin, positions, values)
        if self.drift.watched_rounds:
            self.drift.updates.add(origin, positions, values)

    def on_round(
        self,
        share: float,
        steps: int,
        machines: float,
        warm: float = 1.0,
        is_collected: bool = False,
    ) -> None:
        if not self.power:
            return
        most = 40.0 if is_collected else 4.0
        each, total = self._recent.norms()
        if 0 < total < math.inf:
            self.ratio += 0.1 * (min((float(each.sum()) / total) ** 2, most) - self.ratio)
        self.ratio = min(self.ratio, machines, most)
        self._recent.decay(0.6)

        rarity = math.log(min(400, max(2, steps / share)) / 2) / math.log(200)
        ranges = [(1.25, 0.0), (0.0, 0.8)] if self.power == 1 else [(0.75, 0.35), (0.0, 0.45)]
        of_rate, of_gain = (prompt + rarity * (rare - prompt) for prompt, rare in ranges)
        if is_collected:
            of_rate = 0.55
            of_gain = 0.0
        if self.power == 1:
            of_rate *= warm
        self.lr_factor = min(most, self.ratio**of_rate)
        self.gain = self.ratio**of_gain


class EarlierDriftCorrection(DriftCorrection):
    """Begins by itself when updates oppose each other, and makes longer steps."""

    lr_factor = 0.25
    gain = 6.0

    def __init__(self, workers: int, values: int) -> None:
        super().__init__()
        self.updates = RecentUpdates(workers, values)

    def on_round(self, delay: float) -> None:
        if not self.is_wanted and self.watched_rounds >= 4:
            each, together = self.updates.norms()
            self.is_wanted = float(each @ each) > 2 * together**2
            self.updates.decay(0.98)
        super().on_round(delay)
