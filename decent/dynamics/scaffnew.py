"""Scaffnew: local steps that correct for the difference between a worker's data and the others'.

    gradient    x ← x − γ (∇f_i(x) − h_i)
    exchange    x ← x − ½ (x_i − x_j)        h ← h − (x_i − x_j)/(2γK)       (opposite sign at j)

K = `every` is the number of local steps between two exchanges of a worker, or more. With a larger K
h is learnt more slowly. If exchanges come at random, K has to be about four times as large, because
two exchanges in a row would count the same steps twice. Between exchanges, workers move apart by
the difference of their gradients, γK(∇f_i − ∇f_j). So h_i converges to ∇f_i − mean ∇f, and corrects
the steps without any further communication: it is a control variate. Σ h_i = 0.

Source: Mishchenko, Malinovsky, Stich & Richtárik, "ProxSkip: Yes! Local Gradient Steps Provably
Lead to Communication Acceleration! Finally!" (ICML 2022), Algorithm 2, with p = 1/K, for pairs in
place of all workers. SCAFFOLD (Karimireddy et al., ICML 2020) does the same if all workers take
part in every round.
"""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from decent.dynamics.system import State, System, check_positive


@dataclass(frozen=True)
class Scaffnew:
    """Scaffnew: local SGD with a control variate h. `step` is the learning rate γ of the optimizer,
    which must be plain SGD."""

    step: float = 0.1
    every: float = 100.0

    name: ClassVar[str] = "scaffnew"
    uses_chi: ClassVar[bool] = False
    counts_on_step: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_positive("step", self.step)
        check_positive("every", self.every)

    def system(self, chi_1: float, chi_2: float) -> System:
        return System(
            slots=("x", "h"),
            flow=np.zeros((2, 2)),
            probe=np.array([1.0, 0.0]),
            residual=np.array([0.0, -1.0]),
            kick=np.array([-self.step, 0.0]),
            message=np.array([1.0, 0.0]),
            mix=np.array([0.5, 0.5 / (self.step * self.every)]),
        )

    def initial(self, x: State) -> State:
        return np.stack([x, np.zeros_like(x)])
