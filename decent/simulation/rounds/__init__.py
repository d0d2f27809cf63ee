"""Round-based methods: synchronous algorithms to compare with, on the same objectives.

    curve = follow(get("dpsgd"), problem, gradients=1000)

A `Problem` is f_1 … f_n on a graph, a `Method` yields a `Round` after each round, and `follow` runs
it and returns a `Curve`. Costs are in the same units for all methods. The methods in `convex`
have step sizes from theory, and the others take local steps. The docstring of each names its paper.

A round-based method is written on rows, one for each worker of its process, and only a channel
moves values between them (`simulation/rounds/channel.py`). In a simulation, the channel multiplies
by a sparse matrix and advances a clock for each worker. In a real process it has one row, and sends
*parcels* through the communicator (`worker/parcels.py`), so encryption, relays, heartbeats and the
final merge are those of any run. Both encode with the same code, and so count the same bytes. A
method that reads other rows would silently be another one with a single row. So before a launch, a
user's method is tried on a small problem in which all other rows are NaN
(`real_rounds/trial.py`).
"""

from collections.abc import Callable
from typing import Any

from decent.errors import ConfigError
from decent.inputs import finder
from decent.simulation.rounds.choco import Choco
from decent.simulation.rounds.convex import ADOM, MSDA, Continuized, GradientTracking
from decent.simulation.rounds.encoding import top_k
from decent.simulation.rounds.epidemic import Epidemic
from decent.simulation.rounds.problem import Curve, Method, Problem, Round, follow
from decent.simulation.rounds.push_sum import SGP
from decent.simulation.rounds.quasi_global import QuasiGlobalMomentum
from decent.simulation.rounds.relay import RelaySGD
from decent.simulation.rounds.steps import (
    DPSGD,
    AllReduce,
    DiLoCo,
    GossipPGA,
    LocalSGD,
    NoLoCo,
    RandomGossip,
)

__all__ = [
    "ADOM",
    "DPSGD",
    "METHODS",
    "MSDA",
    "AllReduce",
    "Continuized",
    "Curve",
    "DiLoCo",
    "GossipPGA",
    "GradientTracking",
    "LocalSGD",
    "Method",
    "NoLoCo",
    "Problem",
    "RandomGossip",
    "Round",
    "follow",
    "get",
    "top_k",
]

METHODS: dict[str, Callable[..., Method]] = {
    kind.name: kind
    for kind in (
        AllReduce,
        DPSGD,
        RandomGossip,
        GossipPGA,
        LocalSGD,
        DiLoCo,
        NoLoCo,
        Choco,
        SGP,
        QuasiGlobalMomentum,
        Epidemic,
        RelaySGD,
        GradientTracking,
        MSDA,
        ADOM,
        Continuized,
    )
}


def get(name: str, **options: Any) -> Method:
    """Return the method called `name`, or the user's own at "package.module:object"."""
    found: Method = finder.make_by_name(
        "method", name, METHODS, options, ConfigError, ["name", "rounds"]
    )
    return found
