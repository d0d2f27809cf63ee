"""DiLoCo over gossip: an outer step with momentum, in the direction of many local steps.

    gradient     x ← x − γ ∇f_i(x)
    exchange     x ← x − ½ (x_i − x_j)                      (opposite sign at j)
    outer step   D = a − x,   m ← μ m + D,   a ← a − ε (D + μ m),   x ← a        every H local steps

The anchor a is the result of the last outer step. With exchanges between neighbours at any time, no
worker waits for another. Each worker keeps its own momentum.

With a schedule of means over all workers, there is an outer step after each mean, and no other. It
begins at the anchor, which is then the same at all workers, and takes the mean in place of x. If
the mean takes no time this is DiLoCo itself, and with μ = 0 and ε = 1 local SGD. Otherwise the
local steps made meanwhile are added afterwards:

    x_i ← a′ + (x_i − s_i),   s_i what worker i has contributed to the mean

Source: Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language Models"
(2023), Algorithm 1, with Nesterov's momentum as in torch.optim.SGD. Its local steps use AdamW.
"""

import math
from dataclasses import dataclass, replace
from typing import ClassVar

import numpy as np

from decent.dynamics.outer import Outer
from decent.dynamics.system import Dynamics, State, System
from decent.schedule import Schedule, takes_means


@dataclass(frozen=True)
class Diloco(Outer):
    """DiLoCo: local steps, followed by an outer optimizer step with Nesterov momentum.

    The published default of `momentum` is for hundreds of outer steps; a lower value is better for
    few.
    """

    name: ClassVar[str] = "diloco"

    def system(self, chi_1: float, chi_2: float) -> System:
        x, a, m = np.eye(3)
        new = a - x + self.momentum * m
        return self.system_of(a - self.lr * (a - x + self.momentum * new), new, x)


@dataclass(frozen=True)
class DilocoAtMeans:
    """`diloco` with an outer step after each mean over all workers, instead of every H steps."""

    diloco: Diloco

    name: ClassVar[str] = "diloco"
    uses_chi: ClassVar[bool] = False

    def system(self, chi_1: float, chi_2: float) -> System:
        return replace(self.diloco.system(chi_1, chi_2), every=math.inf, at_means=True)

    def initial(self, x: State) -> State:
        return self.diloco.initial(x)


def with_schedule(dynamics: Dynamics, schedule: Schedule) -> Dynamics:
    """Adapt `dynamics` to a schedule: if that averages all workers, DiLoCo makes its outer step
    after each average. Other dynamics are returned unchanged."""
    if isinstance(dynamics, Diloco) and takes_means(schedule):
        return DilocoAtMeans(dynamics)
    return dynamics
