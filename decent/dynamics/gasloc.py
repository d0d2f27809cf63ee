"""GASLoC: outer steps with momentum on the parameters themselves, after gossip on them.

    gradient     x ← x − γ ∇f_i(x)
    exchange     x, θ ← x, θ − α/2 (u_i − u_j),   u = θ + ε (x − θ)       (opposite sign at j)
    outer step   x ← u + μ (u − v),   v ← u,   θ ← x                       every H local steps

θ is the start of the current phase, u the result of its local steps after an outer step of length
ε, and v the same result of the previous phase. An exchange moves u by as much as in the paper,
where it is part of the outer step, and does not change x − θ, the local steps. So it may come at
any time.

Source: Cagnasso, Belilovsky & Oyallon (arXiv 2606.11081).
"""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from decent.dynamics.outer import Outer
from decent.dynamics.system import State, System, check_positive


@dataclass(frozen=True)
class Gasloc(Outer):
    """GASLoC: local steps and outer momentum, with pairwise gossip between workers.

    `pull` is α, the strength of an exchange: with 1 both ends move to their mean.
    """

    lr: float = 1.0
    momentum: float = 0.5
    pull: float = 1.0

    name: ClassVar[str] = "gasloc"

    def __post_init__(self) -> None:
        super().__post_init__()
        check_positive("pull", self.pull)

    def system(self, chi_1: float, chi_2: float) -> System:
        x, start, last = np.eye(3)
        u = start + self.lr * (x - start)
        new = u + self.momentum * (u - last)
        return System(
            slots=("x", "θ", "v"),
            flow=np.zeros((3, 3)),
            probe=x,
            residual=np.zeros(3),
            kick=-x,
            message=u,
            mix=self.pull / 2 * (x + start),
            outer=np.stack([new, new, u]),
            every=self.every,
        )

    def initial(self, x: State) -> State:
        return np.stack([x, x, x])
