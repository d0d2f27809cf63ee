"""The common part of methods with outer steps: local steps from an anchor a, and after every H of
them a step of the anchor itself, with a momentum m that each worker keeps.

    gradient     x ← x − γ ∇f_i(x)
    exchange     x ← x − ½ (s_i − s_j),   s the message     (opposite sign at j)
    outer step   (x, a, m) ← O (x, a, m),   after which x = a
"""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from decent.dynamics.system import Array, State, System, check_positive
from decent.errors import DynamicsError

ANCHOR = "a"
"""the slot with the result of the last outer step"""
MOMENTUM = "m"
"""the slot with the momentum of the outer steps"""


@dataclass(frozen=True)
class Outer:
    """Base class of methods that make an outer optimizer step after every `every` local steps.

    The slots are x, a and m. `lr` is ε and `momentum` is μ of the outer step.
    """

    every: float = 50.0
    lr: float = 0.7
    momentum: float = 0.9

    uses_chi: ClassVar[bool] = False

    def __post_init__(self) -> None:
        check_positive("every", self.every)
        check_positive("lr", self.lr)
        if not 0 <= self.momentum < 1:
            message = f"momentum must be 0 or more and below 1, not {self.momentum!r}"
            raise DynamicsError(message)

    def system_of(self, a: Array, m: Array, message: Array) -> System:
        """Build the linear update rule of a method from the coefficients of its outer step.

        The new anchor `a`, the new momentum `m` and the `message` to send are each given as three
        coefficients, of the old x, a and m.
        """
        x = np.eye(3)[0]
        return System(
            slots=("x", ANCHOR, MOMENTUM),
            flow=np.zeros((3, 3)),
            probe=x,
            residual=np.zeros(3),
            kick=-x,
            message=message,
            mix=0.5 * x,
            outer=np.stack([a, a, m]),
            every=self.every,
        )

    def initial(self, x: State) -> State:
        return np.stack([x, x, np.zeros_like(x)])
