"""decent: train one model on machines that are not one cluster.

Names are loaded when first used, so that `import decent` needs neither torch nor zmq.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from decent.version import VERSION

__version__ = VERSION

_HOMES = {
    "Gossip": "decent.runtime.training_process.gossip",
    "Config": "decent.config",
    "Topology": "decent.topology",
    "View": "decent.schedule",
    "DecentError": "decent.errors",
    "run": "decent.execution",
    "run_sweep": "decent.sweep.call",
    "world": "decent.runtime.world:here",
    "shard": "decent.runtime.training_process.sharding",
    "dirichlet_split": "decent.learning.shards",
    "first": "decent.runtime.training_process.preparing",
}
"""where each name is, and what it is called there if otherwise"""

if TYPE_CHECKING:
    from decent.config import Config as Config
    from decent.errors import DecentError as DecentError
    from decent.execution import run as run
    from decent.learning.shards import dirichlet_split as dirichlet_split
    from decent.runtime.training_process.gossip import Gossip as Gossip
    from decent.runtime.training_process.preparing import first as first
    from decent.runtime.training_process.sharding import shard as shard
    from decent.runtime.world import here as here
    from decent.schedule import View as View
    from decent.sweep.call import run_sweep as run_sweep
    from decent.topology import Topology as Topology

    world = here


def __getattr__(name: str) -> Any:
    if name in _HOMES:
        home, _, inner = _HOMES[name].partition(":")
        return getattr(importlib.import_module(home), inner or name)
    raise AttributeError(f"module 'decent' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted([*_HOMES, "__version__"])
