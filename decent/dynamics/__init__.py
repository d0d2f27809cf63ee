"""Update rules: how an exchange and a gradient step change the state of a worker.

`System` holds the constants, and defines what they do. A `Dynamics` returns the system for a
graph's χ₁ and χ₂. There is one method per file, with its paper in the docstring. `get` returns a
method by its name, or a user's own by "package.module:object", which is a `Dynamics`, or a class or
function that returns one.
"""

from collections.abc import Callable
from typing import Any

from decent.dynamics.acid import Acid
from decent.dynamics.dadao import Dadao
from decent.dynamics.diloco import Diloco, with_schedule
from decent.dynamics.gasloc import Gasloc
from decent.dynamics.gossip import PlainGossip, check_continuous
from decent.dynamics.noloco import Noloco
from decent.dynamics.scaffnew import Scaffnew
from decent.dynamics.system import (
    Array,
    Dynamics,
    State,
    System,
    conserved_projection,
    exchange,
    system_on,
)
from decent.errors import DynamicsError
from decent.inputs import finder

__all__ = [
    "Acid",
    "Array",
    "Dadao",
    "Diloco",
    "Dynamics",
    "Gasloc",
    "Noloco",
    "PlainGossip",
    "Scaffnew",
]
__all__ += [
    "State",
    "System",
    "check_continuous",
    "conserved_projection",
    "exchange",
    "get",
    "system_on",
    "with_schedule",
]

ALL = (PlainGossip, Acid, Dadao, Scaffnew, Diloco, Noloco, Gasloc)
METHODS: dict[str, Callable[..., Dynamics]] = {kind.name: kind for kind in ALL}


def get(name: str, **options: Any) -> Dynamics:
    """Return the method called `name`, or the object at "package.module:object"."""
    needs = ["name", "system", "initial"]
    found: Dynamics = finder.make_by_name("dynamics", name, METHODS, options, DynamicsError, needs)
    return found
