"""A²CiD²: gossip with a continuous momentum, which speeds up consensus on sparse graphs.

    drift       x' = η (x̃ − x)           x̃' = η (x − x̃)
    gradient    x ← x − γ ∇f_i(x)        x̃ ← x̃ − γ ∇f_i(x)
    exchange    x ← x − ½ (x_i − x_j)    x̃ ← x̃ − α̃ (x_i − x_j)    (opposite sign at j)

    η = 1/(2√(χ₁χ₂)) per unit of time,   α̃ = ½ √(χ₁/χ₂),   γ = `step`

Drift does not change x + x̃, and an exchange does not change the mean of each slot. So only
gradients move the mean over workers of (x + x̃)/2. This is true for the mean of x as well, as long
as all workers drift by the same clock. If they do not, the mean of x is the better model
(experiments/acid). A single worker has η = 0 and α̃ = ½, which is plain gradient descent. If
exchanges are slower than planned, η has to follow the achieved rates; otherwise the momentum
overshoots and diverges. α̃ is a ratio of χ's, and does not change.

Source: Nabli, Belilovsky & Oyallon, "A²CiD²: Accelerating Asynchronous Communication in
Decentralized Deep Learning" (NeurIPS 2023), the dynamics with momentum of §3 and Algorithm 1.
Unlike in its published code, drift is applied before an exchange, never after.
"""

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from decent.dynamics.system import State, System, check_chi, check_positive


@dataclass(frozen=True)
class Acid:
    """A²CiD²: accelerated gossip, whose state is the parameters x and a momentum copy x̃.

    In the relative coordinate w = x̃ − x, drift is w ← e^(−2ηΔt)·w, and x gains half of what w
    loses. A gradient does not change w, and an exchange adds −(α̃ − ½)·(x_i − x_j) to it.
    """

    step: float = 1.0  # γ
    safety: float = 1.0  # η is computed for rates that are lower by this factor, for long delays

    name: ClassVar[str] = "a2cid2"

    def __post_init__(self) -> None:
        check_positive("step", self.step)
        check_positive("safety", self.safety)

    def system(self, chi_1: float, chi_2: float) -> System:
        check_chi(chi_1, chi_2)
        # If χ₁ = χ₂ (one worker, two workers, a complete graph), x̃ equals x: no gain is possible.
        plain = math.isclose(chi_1, chi_2, rel_tol=1e-9)
        eta = 0.0 if plain else 0.5 / (self.safety * math.sqrt(chi_1) * math.sqrt(chi_2))
        alpha_tilde = 0.5 if plain else 0.5 * math.sqrt(chi_1 / chi_2)
        return System(
            slots=("x", "x̃"),
            flow=eta * np.array([[-1.0, 1.0], [1.0, -1.0]]),
            probe=np.array([1.0, 0.0]),
            residual=np.zeros(2),
            kick=np.array([-self.step, -self.step]),
            message=np.array([1.0, 0.0]),
            mix=np.array([0.5, alpha_tilde]),
        )

    def initial(self, x: State) -> State:
        return np.stack([x, x])
