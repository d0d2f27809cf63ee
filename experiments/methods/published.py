"""The published methods, in lockstep. They get the best route for each mean, and no jitter."""

from __future__ import annotations

import math
import sys
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from methods.cells import Cell, PartLearner, Result

sys.path.append(str(Path(__file__).parents[1] / "worth"))
from worth.rivals import Run, streaming_diloco

GRADIENT_BITS = 16
MEAN_BITS = 8
"""for each value of a blocking mean. Its rounding is left out"""


def sent_bits(cell: Cell, bits: float) -> float:
    return 2 * (cell.workers - 1) / cell.workers * bits


def mean_s(cell: Cell, bits: float) -> float:
    """Return the time of a mean with so many bits. It crosses a slow link once each way."""
    slow_s = [bits / each for each in (cell.slow_downlink, cell.between_sites) if each]
    return max([sent_bits(cell, bits) / cell.bits, *slow_s]) + cell.round_trip_s


def all_reduce(cell: Cell, loss_alone: float) -> Result:
    """Return the result if gradients are averaged during the whole step."""
    step_s = max(cell.straggler, mean_s(cell, GRADIENT_BITS))
    return Result(loss_alone, cell.steps * step_s, sent_bits(cell, GRADIENT_BITS))


def blocking_loss(
    cell: Cell, lr: float, seed: int, every: float, momentum: float = 0.0, outer: float = 1.0
) -> float:
    """Return the loss of DiLoCo with an `outer` rate, which by default is local SGD."""
    learners = [PartLearner(cell, lr, seed, me) for me in range(cell.workers)]
    common = learners[0].vector.copy()
    velocity = np.zeros_like(common)
    for step in range(1, cell.steps + 1):
        for learner in learners:
            learner.step()
        if step % every == 0 or step == cell.steps:
            change = np.mean([each.vector for each in learners], axis=0) - common
            velocity = momentum * velocity + change
            common += outer * (change + momentum * velocity)
            for learner in learners:
                learner.vector[:] = common
    return learners[0].loss_of(common)


def blocking(cell: Cell, loss: float, every: float) -> Result:
    """Add the time and the traffic to the `loss` of `blocking_loss`."""
    means = math.ceil(cell.steps / every)
    seconds = cell.steps * cell.straggler + means * mean_s(cell, MEAN_BITS)
    return Result(loss, seconds, means * sent_bits(cell, MEAN_BITS) / cell.steps)


@dataclass(frozen=True, kw_only=True)
class RunInCell(Run):
    cell: Cell

    def learners(self) -> list[PartLearner]:
        return [PartLearner(self.cell, self.lr, self.seed, me) for me in range(self.workers)]

    def all_reduce_s(self, bits: float) -> float:
        return mean_s(self.cell, bits)


def streaming(cell: Cell, lr: float, seed: int, momentum: float) -> Result:
    """Return the result of Streaming DiLoCo, which fills its slowest link."""
    run = RunInCell(
        cell.problem, "", cell.steps, lr, seed, cell.workers, option=momentum, cell=cell
    )
    return Result(*streaming_diloco(run), sent_bits(cell, 4) / mean_s(cell, 4))
