"""Give Adam and clipping, on a part of the batch, the step size that they have on the whole.

Adam divides a gradient by the root of its mean square v. With a share p of the samples,

    v = g² + σ²/p

where g is the true gradient, and σ² is the noise of a whole batch. So its steps are too short by

    f = √((g² + σ²/p) / (g² + σ²)) = 1 / √(1 − ν·(1 − p))

where ν is the share of noise in v. Noise differs from step to step, so 1 − ν is the correlation of
a gradient with the one before, or with the one before that if training oscillates. The learning
rate is multiplied by f. SGD needs no factor: the mean of the workers' steps is the whole step.

The norm of a gradient is too large by the same f, with ν taken over all its values together.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor
from torch.optim import Optimizer

from decent.model.device_copies import LateReader
from decent.runtime.attached.model import optimized_parameters

TENSORS = 16
VALUES = 64
"""So many gradients are watched, and so many values of each."""
EVERY = 8
"""steps between two looks at the result, after as many"""
NORM_MEMORY = 0.95
"""the weight of earlier steps in the estimate for clipping"""


class StepSize:
    """Estimates the learning-rate `factor` that makes up for a smaller batch under Adam."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self.factor = 1.0
        self._watched = _watched_parameters(optimizers)
        group = optimizers[0].param_groups[0]
        self._memory = float(group["betas"][1] if "betas" in group else group.get("alpha", 0.99))
        self._earlier: list[Tensor] = []  # the two latest gradients
        self._sums: Tensor | float = 0.0  # of the squares, and the products with those two
        self._steps = 0
        self._reader = LateReader()
        self._weights = 0.0
        self._inverse_shares = 0.0
        self._noise = 0.0

    def on_step(self, share: float) -> None:
        """Update `factor` from the gradients of a step on the fraction `share` of the batch."""
        self._steps += 1
        self._weights = self._memory * self._weights + 1
        self._inverse_shares = self._memory * self._inverse_shares + 1 / share
        now = _sample_gradients(self._watched)
        if self._earlier:
            last, before = self._earlier[-1], self._earlier[0]
            terms = torch.stack([(now**2 + last**2) / 2, now * last, now * before])
            self._sums = self._memory * self._sums + terms
            self._estimate_noise(self._reader.read(self._sums))
        self._earlier = [*self._earlier[-1:], now]
        usual_share = self._weights / self._inverse_shares
        self.factor = 1 / math.sqrt(1 - self._noise * (1 - usual_share))

    def _estimate_noise(self, sums: Tensor) -> None:
        if not _is_due(self._steps):
            return
        seen = sums[:, sums[0] > 0]
        if seen.numel():
            correlation = float((seen[1:] / seen[0]).clamp(-1, 1).mean(1).max())
            self._noise = 1 - max(0.0, correlation)


class GradientNorm:
    """Estimates how much larger the norm of a gradient is on a part of the batch."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._watched = _watched_parameters(optimizers)
        self._earlier: list[Tensor] = []  # the directions of the two latest gradients
        self._sums: Tensor | float = 0.0  # of the products with itself, and with those two
        self._steps = 0
        self._reader = LateReader()
        self._noise = 0.0

    def factor(self, share: float) -> float:
        """Return the norm on this `share` of the batch, divided by that on the whole."""
        return 1 / math.sqrt(1 - self._noise * (1 - share))

    def on_step(self) -> None:
        """Learn from the gradients of a step on a part."""
        self._steps += 1
        now = torch.nn.functional.normalize(_sample_gradients(self._watched), dim=0)
        if self._earlier:
            last, before = self._earlier[-1], self._earlier[0]
            self._sums = NORM_MEMORY * self._sums + (torch.stack([now, last, before]) * now).sum(1)
            count, *cosines = self._reader.read(self._sums).tolist()
            if _is_due(self._steps):
                self._noise = 1 - max(0.0, *cosines) / count if count else 0.0
        self._earlier = [*self._earlier[-1:], now]


def _is_due(steps: int) -> bool:
    return steps < EVERY or not steps % EVERY


def _watched_parameters(optimizers: Sequence[Optimizer]) -> list[Tensor]:
    learnable = [each for each in optimized_parameters(optimizers) if each.requires_grad]
    return learnable[:: math.ceil(len(learnable) / TENSORS) or 1]


def _sample_gradients(parameters: Sequence[Tensor]) -> Tensor:
    """Return some values of the gradients, scaled so that they have about the norm of all."""
    device = parameters[0].device
    values = []
    for parameter in parameters:
        gradient = parameter.grad
        stride = parameter.numel() // VALUES | 1
        if gradient is None or gradient.is_sparse:
            values.append(torch.zeros(-(-parameter.numel() // stride), device=device))
        else:
            sample = gradient.detach().reshape(-1)[::stride].real.to(device, torch.float32)
            values.append(sample * math.sqrt(stride))
    return torch.cat(values).nan_to_num(0.0, 0.0, 0.0)
