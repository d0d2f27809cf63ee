"""Measures over how many workers the noise of a step is averaged, before it can do harm.

A gradient on a part of the batch is noisier, so Adam and clipping shorten its step. To make up for
that only pays while exchanges soon take the noise out again (see experiments/methods).
"""

import math

HORIZON = 10
"""steps in which an exchange still comes in time, as long as a momentum of 0.9 remembers"""
MEMORY = 0.97
"""the weight of the earlier steps"""
LEAST_WORKERS = 2


class MixingMeter:
    """A moving average of a worker's exchanges per step, which begins at 1."""

    def __init__(self) -> None:
        self._exchanges = 1.0
        self._steps = 1.0
        self._total: float | None = None

    def on_steps(self, steps: int, total: float) -> None:
        """Note further `steps`, after which the worker has made `total` exchanges in all."""
        if self._total is not None and steps > 0:
            kept = MEMORY**steps
            self._exchanges = kept * self._exchanges + total - self._total
            self._steps = kept * self._steps + steps
        self._total = total

    @property
    def workers(self) -> int:
        """The number of workers that share the noise. It can exceed those of the run."""
        return max(LEAST_WORKERS, math.ceil(HORIZON * self._exchanges / self._steps))
