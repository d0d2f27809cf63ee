"""Randomized pairwise gossip with local gradient steps: the plain method, without momentum.

    gradient    x ← x − γ ∇f_i(x)
    exchange    x_i, x_j ← (x_i + x_j)/2

There is one slot and no drift; γ is `step`. In training, the optimizer's learning rate takes the
place of γ, and only the ratios of k over the slots matter. Sources: Boyd, Ghosh, Prabhakar & Shah,
"Randomized gossip algorithms" (IEEE Trans. Inf. Theory 52(6), 2006), for the averaging; Lian et
al., "Asynchronous decentralized parallel SGD" (AD-PSGD, ICML 2018), Algorithm 1, for the gradients.
"""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from decent.dynamics.system import Dynamics, State, System, check_positive
from decent.errors import ConfigError
from decent.topology import Topology

MOST_CONTINUOUS = 256
"""the most workers with the default method: each message has a number for every worker"""


@dataclass(frozen=True)
class PlainGossip:
    """Plain gossip: in each exchange, two workers replace their parameters by their average."""

    step: float = 1.0  # γ

    name: ClassVar[str] = "gossip"
    uses_chi: ClassVar[bool] = False

    def __post_init__(self) -> None:
        check_positive("step", self.step)

    def system(self, chi_1: float, chi_2: float) -> System:
        return System(
            slots=("x",),
            flow=np.zeros((1, 1)),
            probe=np.ones(1),
            residual=np.zeros(1),
            kick=np.array([-self.step]),
            message=np.ones(1),
            mix=np.array([0.5]),
        )

    def initial(self, x: State) -> State:
        return x[np.newaxis].copy()


def check_continuous(topology: Topology, dynamics: Dynamics) -> None:
    """Raise ConfigError if the continuous schedule does not support this graph or method."""
    if not isinstance(dynamics, PlainGossip):
        raise ConfigError(
            f"cannot use {dynamics.name!r} with the continuous schedule, which supports "
            "no momentum and no outer step",
            remedy='use the dynamics "gossip", or set schedule = "everyone"',
        )
    is_complete = all(len(topology.neighbours(me)) == topology.n - 1 for me in range(topology.n))
    if topology.n > MOST_CONTINUOUS or not is_complete:
        raise ConfigError(
            "the continuous schedule needs an edge between every two workers, "
            f"and at most {MOST_CONTINUOUS} workers",
            remedy='use the topology "complete", or set schedule = "everyone"',
        )
