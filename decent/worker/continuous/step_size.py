"""How much longer the steps of the common model may be than those of one machine.

The mean of N noisy steps is up to √N times shorter than each, and has as much less noise. A script
whose learning rate is tuned for one machine would waste that. How much of the steps is noise shows
in the updates u_j that each worker j has recently sent:

    R = (Σ ‖u_j‖)² / ‖Σ u_j‖²

R is 1 if all workers move in the same direction, as they do at the start of a training, or if it
oscillates. It is N if their steps are independent. The common model moves about R^0.7 times as far
as the plain mean would, by two factors:

    f   of the optimizer's learning rate. It helps while the means come promptly; otherwise the
        workers only move further apart
    g   of an update, as it is added to the common model. It helps if values are sent rarely. If
        they are sent promptly, it is below 1: a worker's own steps then anticipate the others'

experiments/worth has the measurements.
"""

from __future__ import annotations

import math

import numpy as np

from decent.worker.slots import Array

SAMPLE = 32_768
"""about so many values of the model are used to measure R"""
MEMORY = 0.6
"""the weight of an update in u_j after one more round"""
SMOOTHING = 0.1
"""the weight of the latest round in R"""
PROMPT, RARE = 2.0, 400.0
"""local steps from one update of a value to the next, between which f gives way to g"""
PROMPT_GAIN, RARE_GAIN = -0.35, 0.7
"""the exponents of R in g, at these two"""
MOST_RATIO = 4.0
"""the largest R that is used; larger ones have not been tried"""


class StepSize:
    """The factors `lr_factor` (f) and `gain` (g) of one of so many `workers`.

    `power` is the exponent of R that the optimizer bears in f: see `learning.step_size`. With 0,
    both factors stay 1.
    """

    def __init__(self, workers: int, values: int, power: float) -> None:
        self.power = power
        self.ratio = 1.0
        self.lr_factor = 1.0
        self.gain = 1.0
        self._stride = (values // SAMPLE) | 1  # odd, so that it does not stay in one column
        self._recent = np.zeros((workers, -(-values // self._stride)), np.float32)

    def on_update(self, origin: int, positions: Array, values: Array) -> None:
        """Note an update of the worker `origin`."""
        if self.power:
            sampled = np.flatnonzero(positions % self._stride == 0)
            self._recent[origin][positions[sampled] // self._stride] += values[sampled]

    def on_round(self, share: float, steps: int, workers: int) -> None:
        """Compute the factors after a round. It has sent this `share` of the values, with so many
        local `steps`; `workers` take part."""
        if not self.power:
            return
        total = float(np.linalg.norm(self._recent.sum(0)))
        if 0 < total < math.inf:
            ratio = (float(np.linalg.norm(self._recent, axis=1).sum()) / total) ** 2
            self.ratio += SMOOTHING * (min(ratio, MOST_RATIO) - self.ratio)
        self.ratio = min(self.ratio, workers)
        self._recent *= MEMORY

        interval = min(RARE, max(PROMPT, steps / share))
        rarity = math.log(interval / PROMPT) / math.log(RARE / PROMPT)
        self.lr_factor = self.ratio ** (self.power * (1 - rarity))
        exponent = PROMPT_GAIN + rarity * (RARE_GAIN - PROMPT_GAIN)
        if self.power < 1:
            exponent = self.power * max(0.0, exponent)
        self.gain = self.ratio**exponent
