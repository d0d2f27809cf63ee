"""Scale up the step size as far as averaging over the workers reduces the gradient noise.

The mean of N noisy steps is up to √N times shorter than each, and has as much less noise. A script
whose learning rate is tuned for one machine would waste that. How much of the steps is noise shows
in the updates u_j that each worker j has recently sent:

    R = (Σ ‖u_j‖)² / ‖Σ u_j‖²

R is 1 if all workers move in the same direction, as they do at the start of a training, or if it
oscillates. It is N if their steps are independent. The common model moves R^0.8 times as far as the
plain mean would, and that is divided between two factors:

    f   of the optimizer's learning rate. It helps while the means come promptly; otherwise the
        workers only move further apart
    g   of an update, as it is added to the common model. It helps if values are sent rarely

experiments/methods has the measurements.
"""

import math

import numpy as np

from decent.worker.codes.vectors import sample_stride
from decent.worker.continuous.drift import OPPOSITION_MEMORY
from decent.worker.slots import Array

SAMPLE = 32_768
"""the approximate number of parameters that are sampled to measure R"""
MEMORY = 0.6
"""the weight of an update in u_j after one more round"""
EXPONENT = 0.8
MOST_SCALE = 4.0
"""the exponent of R in f·g, and the largest f·g"""
OPPOSED_SITES = 2.0
"""R counts up to N times this, for sites with Adam whose steps wait for each other. Their moments
include the gradients that cancel between them, so their steps are shorter than on pooled data"""
PROMPT, RARE = 2.0, 400.0
"""local steps from one update of a value to the next, between which f gives way to g"""
WARM_SHARE = 0.3
"""f reaches its full size after this share of the planned steps"""
WARM_STEPS = 100
"""the length of the warm-up of f if the number of steps is not known"""


def largest_lr_factor(workers: int, power: float) -> float:
    """Return the maximum learning-rate factor for `workers`. For `power`, see `StepSize`."""
    return float(min(MOST_SCALE, workers**EXPONENT)) if power else 1.0


def warmup_progress(step: int, planned: int) -> float:
    """Return the warm-up progress of the learning-rate factor, from 0 to 1.

    Early in a training, the best learning rate of one machine is already near the highest that is
    stable.
    """
    return min(1.0, step / (WARM_SHARE * planned or WARM_STEPS))


class StepSize:
    """Adapts the factors for the learning rate (`lr_factor`, f) and for updates (`gain`, g).

    `power` stands for the optimizer (see `learning.scaled_rates`). It is the largest part that g
    takes over: 1 for Adam and the like, ½ for SGD with momentum. With 0, both factors stay 1.
    """

    def __init__(self, workers: int, values: int, power: float) -> None:
        self.power = power
        self.ratio = 1.0
        self.opposition = 1.0
        """how far the latest updates undo each other (see `drift`)"""
        self.lr_factor = 1.0
        self.gain = 1.0
        self._stride = sample_stride(values, SAMPLE)
        self._recent = np.zeros((workers, -(-values // self._stride)), np.float32)  # samples of u_j
        self._older: Array | float = 0.0  # what sums with `OPPOSITION_MEMORY` have beyond those

    def positions_in(self, span: slice) -> Array:
        """Return the positions in a `span` of the model that are sampled."""
        return np.arange(span.start - span.start % -self._stride, span.stop, self._stride)

    def on_update(self, origin: int, positions: Array, values: Array) -> None:
        """Add an update of the worker `origin`, which has `values` at these `positions`."""
        if not self.power:
            return
        places = positions // self._stride  # NumPy divides much faster than it takes remainders
        sampled = np.flatnonzero(places * self._stride == positions)
        self._recent[origin][places[sampled]] += values[sampled]

    def on_round(
        self,
        share: float,
        steps: int,
        machines: float,
        warm: float = 1.0,
        has_no_gain: bool = False,
    ) -> None:
        """Recompute `lr_factor` and `gain` after a round that sent a fraction `share` of values.

        The round covered `steps` local steps. `machines` is the effective number of workers, and
        `warm` the result of `warmup_progress`. A round `has_no_gain` where that would overshoot:
        after the second hop through collectors, or while drift is corrected.
        """
        if not self.power:
            return
        each = np.linalg.norm(self._recent, axis=1)
        total = float(np.linalg.norm(self._recent.sum(0)))
        self._measure_opposition()
        self._recent *= MEMORY
        if 0 < total < math.inf:
            self.ratio = (float(each.sum()) / total) ** 2
        self.ratio = min(self.ratio, machines)
        scale = min(MOST_SCALE, self.ratio**EXPONENT)

        interval = min(RARE, max(PROMPT, steps / share))
        rarity = math.log(interval / PROMPT) / math.log(RARE / PROMPT)
        self.gain = 1.0 if has_no_gain else scale ** (rarity * self.power)
        self.lr_factor = (scale / self.gain) ** warm

    def _measure_opposition(self) -> None:
        sums = self._recent + self._older
        self._older = OPPOSITION_MEMORY * sums - MEMORY * self._recent
        total = float(np.linalg.norm(sums.sum(0)))
        if 0 < total < math.inf:
            self.opposition = (float(np.linalg.norm(sums)) / total) ** 2
