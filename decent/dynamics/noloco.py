"""NoLoCo: outer steps with momentum, and communication between pairs only.

    gradient     x ← x − γ ∇f_i(x)
    exchange     x ← x − ½ (s_i − s_j),   s = x + (π/ε − 1) a             (opposite sign at j)
    outer step   m ← μ m + ε (x − a),   a ← a + m,   x ← a            every H local steps

In the paper a pair meets at the outer step, m ← μ m + ε (x − a) + …. With one exchange in every H
steps this is the same, whenever it comes, because only the gradients use x before the outer step.
In the published code π, the strength of an exchange, equals ε, so that s = x.

Source: Kolehmainen et al., "NoLoCo: No-all-reduce Low Communication Training Method for Large
Models" (arXiv 2506.10911), as in `decent.simulation.rounds`.
"""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from decent.dynamics.outer import Outer
from decent.dynamics.system import System, check_positive


@dataclass(frozen=True)
class Noloco(Outer):
    """NoLoCo: outer steps with pairwise averaging. `pull` is π, the strength of an exchange."""

    momentum: float = 0.5
    pull: float = 0.7

    name: ClassVar[str] = "noloco"

    def __post_init__(self) -> None:
        super().__post_init__()
        check_positive("pull", self.pull)

    def system(self, chi_1: float, chi_2: float) -> System:
        x, a, m = np.eye(3)
        new = self.lr * (x - a) + self.momentum * m
        return self.system_of(a + new, new, x + (self.pull / self.lr - 1) * a)
