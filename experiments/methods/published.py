"""The published methods, in lockstep. They get the best route for each mean, and no jitter."""

import math
from dataclasses import dataclass, replace

import numpy as np
import torch
from methods.cells import Cell, PartLearner, Result
from methods.rivals import Run, sparse_loco, streaming_diloco, streaming_endings

GRADIENT_BITS = 16
MEAN_BITS = 8
"""for each value of a blocking mean, or of PowerSGD. Its rounding is left out"""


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


def _run(cell: Cell, lr: float, seed: int, option: float) -> RunInCell:
    return RunInCell(
        cell.problem, "", cell.steps, lr, seed, cell.workers, cell.bits, option, cell=cell
    )


def streaming(cell: Cell, lr: float, seed: int, momentum: float) -> Result:
    """Return the result of Streaming DiLoCo, which fills its slowest link."""
    run = _run(cell, lr, seed, momentum)
    return Result(*streaming_diloco(run), sent_bits(cell, 4) / mean_s(cell, 4))


def streaming_with_both_ends(cell: Cell, lr: float, seed: int, momentum: float) -> list[Result]:
    """Return its results without and with a last mean."""
    endings = streaming_endings(_run(cell, lr, seed, momentum))
    return [Result(*each, cell.bits * each.seconds / cell.steps) for each in endings]


def sparse(cell: Cell, lr: float, seed: int, outer: float) -> Result:
    """Return the result of SparseLoCo."""
    return Result(*sparse_loco(_run(cell, lr, seed, outer)), cell.bits)


class PowerLearner(PartLearner):
    """Makes its steps with PowerSGD's gradient of this `rank` (Vogels et al., arXiv 1905.13727).

    That code is linear, so one learner with the whole batch stands for all workers.
    """

    def __init__(self, cell: Cell, lr: float, seed: int, rank: int) -> None:
        super().__init__(replace(cell, workers=1), lr, seed)
        trained = [each for each in self.model.parameters() if each.requires_grad]
        self._matrices = [each for each in trained if each.ndim > 1]
        self._errors = [torch.zeros_like(each).flatten(1) for each in self._matrices]
        self._rights = [torch.randn(each.shape[1], rank) for each in self._errors]
        self.sent_values = sum(rank * sum(each.shape) for each in self._errors)
        self.sent_values += sum(each.numel() for each in trained if each.ndim < 2)

    def _apply_gradients(self) -> None:
        for matrix, error, right in zip(self._matrices, self._errors, self._rights, strict=True):
            error += matrix.grad.flatten(1)
            left = torch.linalg.qr(error @ right).Q
            right.copy_(error.T @ left)
            matrix.grad = (left @ right.T).view_as(matrix)
            error -= matrix.grad.flatten(1)
        super()._apply_gradients()


def power_sgd(cell: Cell, lr: float, seed: int, rank: float) -> Result:
    """Return the result of PowerSGD, whose two means are taken during the whole step."""
    learner = PowerLearner(cell, lr, seed, int(rank))
    for _ in range(cell.steps):
        learner.step()
    bits = MEAN_BITS * learner.sent_values / learner.vector.size
    step_s = max(cell.straggler, mean_s(cell, bits) + cell.round_trip_s)
    return Result(learner.loss_of(learner.vector), cell.steps * step_s, sent_bits(cell, bits))
