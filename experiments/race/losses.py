"""Compute the losses of one machine and of the rivals, and tune their learning rates.

The rivals are synchronous, so their losses depend neither on the link nor on the pace.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import fmean

import numpy as np
from msgspec.structs import replace
from race.cells import Model, Settings, Trial
from race.ledger import Ledger, Result
from race.ranks import Ranks

TUNING_MACHINES = 2
Curve = dict[float, float]
"""a share of the steps → the final loss of one machine whose schedule has that many steps"""


@dataclass
class Losses:
    """The results of unpaced trainings, each computed when it is first needed."""

    settings: Settings
    ledger: Ledger
    ranks: Ranks

    def result(self, trial: Trial) -> Result:
        """Return the loss of a trial, and the bytes that one of its exchanges reduces."""
        return self.ledger.get("losses", trial, lambda: self.ranks.run(trial)[0])

    def lr(self, model: Model, contender: str = "alone") -> float:
        """Return the best learning rate. A rival's is for two machines and a middle setting."""
        if contender not in model.tune_lr_of:
            return model.lr if contender == "alone" else self.lr(model)
        trial = model.trial(model.lr, self.settings.tuning_seed)
        if contender in ("powersgd", "local"):
            grid = model.grid(contender)
            middle = grid[(len(grid) - 1) // 2]
            trial = replace(trial, contender=contender, machines=TUNING_MACHINES, setting=middle)
            trial = replace(trial, lr=self.lr(model))
        return descend(lambda lr: self.result(replace(trial, lr=lr))["loss"], trial.lr)

    def of_rival(
        self, model: Model, rival: str, setting: int, machines: int, seed: int, length: int = 1
    ) -> float:
        """Return a rival's loss. DDP, also with fp16, is credited with that of one machine."""
        trial = model.trial(self.lr(model, rival), seed, length)
        if rival == "powersgd":  # it is linear, so it does not matter how the batch is divided
            machines = TUNING_MACHINES
        if rival in ("powersgd", "local"):
            trial = replace(trial, contender=rival, machines=machines, setting=setting)
        return self.result(trial)["loss"]

    def curve(self, model: Model, seeds: Sequence[int], length: int = 1) -> Curve:
        """Return the curve of one machine, as a mean over the seeds."""
        lr = self.lr(model)
        return {
            share: fmean(self.result(model.trial(lr, s, share * length))["loss"] for s in seeds)
            for share in self.settings.shares
        }


def descend(loss: Callable[[float], float], lr: float) -> float:
    """Double or halve a learning rate until neither lowers the loss."""
    for factor in (2, 0.5):
        while loss(factor * lr) < loss(lr):
            lr *= factor
    return lr


def share_of_steps(curve: Curve, loss: float) -> float:
    """Return the share of its steps that one machine needs for this loss.

    The loss is taken to be linear in the logarithm of the steps between two points of the curve.
    Beyond its ends, it continues with the slope from the first point to the last.
    """
    shares = sorted(curve)
    logs = np.log(shares)[::-1]
    losses = np.minimum.accumulate([curve[share] for share in shares])[::-1]
    beyond = loss - np.clip(loss, losses[0], losses[-1])
    slope = (logs[-1] - logs[0]) / (losses[-1] - losses[0])
    return math.exp(np.interp(loss, losses, logs) + slope * beyond)
