"""Give Adam and clipping, on a part of the batch, the step size that they have on the whole.

Adam divides a gradient by the root of its mean square v. With a share p of the samples,

    v = g² + σ²/p

where g is the true gradient, and σ² is the noise of a whole batch. So its steps are too short by

    f = √((g² + σ²/p) / (g² + σ²)) = 1 / √(1 − ν·(1 − p))

where ν is the share of noise in v. Noise differs from step to step, so 1 − ν is the correlation of
a gradient with the one before, or with the one before that if training oscillates. The learning
rate is multiplied by f. SGD needs no factor: the mean of the workers' steps is the whole step.

The norm of a gradient is too large by the same f, with ν taken over all its values together.

A step that overflows does not count, as for the optimizer. A fused one leaves its gradients scaled.
"""

import math
from collections.abc import Callable, Sequence
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.optim import Optimizer

from decent.model.device_copies import LateReader
from decent.user_scripts.model import optimized_parameters

TENSORS = 16
VALUES = 64
"""So many gradients are watched, and so many values of each."""
EVERY = 8
"""steps between two looks at the result, after as many"""
NORM_MEMORY = 0.95
"""the weight of earlier steps in the estimate for clipping"""

_overflows = WeakKeyDictionary[Optimizer, Tensor | bool]()
"""whether the latest step of each optimizer has overflowed"""


@torch.compiler.disable  # type: ignore[untyped-decorator]
def note_overflow(optimizer: Optimizer, is_skipped: bool = False) -> None:
    """Note whether this step has overflowed: a GradScaler skips it, or tells a fused optimizer."""
    _overflows[optimizer] = is_skipped or getattr(optimizer, "found_inf", False)


class BatchRateFactor:
    """Estimates the learning-rate `factor` that makes up for a smaller batch under Adam."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self.factor = 1.0
        self._gradients = _RecentGradients(optimizers)
        group = optimizers[0].param_groups[0]
        self._memory = float(group["betas"][1] if "betas" in group else group.get("alpha", 0.99))
        self._sums: Tensor | float = 0.0  # of the squares, and the products with the two before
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
        now, last, before = self._gradients.advance()
        terms = torch.stack([(now**2 + last**2) / 2, now * last, now * before])
        self._sums = self._memory * self._sums + terms
        self._estimate_noise(self._reader.read(self._sums))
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
        self._gradients = _RecentGradients(optimizers)
        self._sums: Tensor | float = 0.0  # of a gradient's cosines with itself and the two before
        self._steps = 0
        self._reader = LateReader()
        self._noise = 0.0

    def factor(self, share: float) -> float:
        """Return the norm on this `share` of the batch, divided by that on the whole."""
        return 1 / math.sqrt(1 - self._noise * (1 - share))

    def on_step(self) -> None:
        """Learn from the gradients of a step on a part."""
        self._steps += 1
        directions = torch.nn.functional.normalize(self._gradients.advance(), dim=1)
        self._sums = NORM_MEMORY * self._sums + (directions * directions[0]).sum(1)
        count, *cosines = self._reader.read(self._sums).tolist()
        if _is_due(self._steps):
            self._noise = 1 - max(0.0, *cosines) / count if count else 0.0


class OwnRule:
    """Notices code of the script that clips or normalises gradients, and so gets no factor.

    Other code multiplies each value by a constant, or by the power of two of a loss scale. What it
    makes of a gradient is what the `optimizers` get, or with `has_own_steps`, the weights' change.
    """

    def __init__(self, optimizers: Sequence[Optimizer], has_own_steps: bool) -> None:
        self._watched = _watched_parameters(optimizers)
        self._has_own_steps = has_own_steps
        self._before: tuple[Tensor, Tensor] | None = None  # the gradients and the weights
        self._factors: Tensor | float = math.nan  # their logarithms, at the latest check
        self._reader = LateReader()

    def after_backward(self, step: int, is_needed: bool = True) -> None:
        """Take samples, if this step is checked."""
        self._before = None  # those of a closure's backward pass would be stale now
        if is_needed and _is_due(step):
            self._before = _sample_gradients(self._watched), _sample(self._watched, Tensor.detach)

    def is_nonlinear(self) -> bool:
        """Return whether many factors differ from those of an earlier step."""
        if self._before is None:
            return False
        gradients, weights = self._before
        self._before = None
        if self._has_own_steps:
            used = weights - _sample(self._watched, Tensor.detach)
        else:
            used = _sample_gradients(self._watched)
        factors = (used / gradients).abs().log2()
        change = factors - self._factors
        self._factors = factors.where(factors.isfinite(), self._factors)
        is_other = (change - change.round()).abs() > 0.02
        return bool(self._reader.read(is_other.sum() > change.isfinite().sum() / 4))


class _RecentGradients:
    """Samples of the three latest gradients that count. The host never waits for a GPU here."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._optimizers = [*optimizers]
        self._watched = _watched_parameters(optimizers)
        self._rows: Tensor | None = None

    def advance(self) -> Tensor:
        """Return the present gradient and the two before it; zeros if it is not to be compared."""
        now = _sample_gradients(self._watched)
        counts = now.square().sum().isfinite() & now.any()
        for optimizer in self._optimizers:
            overflow = getattr(optimizer, "found_inf", _overflows.get(optimizer, False))
            counts &= (overflow.to(now.device) if isinstance(overflow, Tensor) else overflow) == 0
        earlier = now.new_zeros(3, len(now)) if self._rows is None else self._rows
        has_earlier = earlier[0].any()
        rows = torch.where(has_earlier, torch.cat([now[None], earlier[:2]]), now)
        self._rows = torch.where(counts, rows, earlier)
        return self._rows * (counts & has_earlier)


def _is_due(steps: int) -> bool:
    return steps < EVERY or not steps % EVERY


def _watched_parameters(optimizers: Sequence[Optimizer]) -> list[Tensor]:
    learnable = [each for each in optimized_parameters(optimizers) if each.requires_grad]
    return learnable[:: math.ceil(len(learnable) / TENSORS) or 1]


def _sample_gradients(parameters: Sequence[Tensor]) -> Tensor:
    """Return some values of the gradients, scaled so that they have about the norm of all."""
    return _sample(parameters, lambda parameter: parameter.grad)


def _sample(parameters: Sequence[Tensor], read: Callable[[Tensor], Tensor | None]) -> Tensor:
    device = parameters[0].device
    values = []
    for parameter in parameters:
        tensor = read(parameter)
        stride = parameter.numel() // VALUES | 1
        if tensor is None or tensor.is_sparse:
            values.append(torch.zeros(-(-parameter.numel() // stride), device=device))
        else:
            sample = tensor.detach().reshape(-1)[::stride].real.to(device, torch.float32)
            values.append(sample * math.sqrt(stride))
    return torch.cat(values)
