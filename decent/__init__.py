"""decent: train one model on machines that are not one cluster.

Names are loaded when first used, so that `import decent` needs neither torch nor zmq.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from decent.version import VERSION

__version__ = VERSION

__all__ = [
    "Config",
    "ConfigError",
    "DecentError",
    "Gossip",
    "InputError",
    "PeerError",
    "Result",
    "RuntimeFault",
    "Schedule",
    "SweepResult",
    "Task",
    "Topology",
    "View",
    "dirichlet_split",
    "first",
    "log",
    "run",
    "run_sweep",
    "shard",
    "world",
]

_HOMES = {
    "Gossip": "decent.runtime.training_process.gossip",
    "Config": "decent.config",
    "Topology": "decent.topology",
    "View": "decent.schedule",
    "Schedule": "decent.schedule",
    "Task": "decent.learning.task",
    "Result": "decent.result",
    "SweepResult": "decent.sweep.call",
    "DecentError": "decent.errors",
    "InputError": "decent.errors",
    "ConfigError": "decent.errors",
    "RuntimeFault": "decent.errors",
    "PeerError": "decent.errors",
    "log": "decent.runtime.shared.script_log",
    "run": "decent.execution",
    "run_sweep": "decent.sweep.call",
    "world": "decent.runtime.world:here",
    "shard": "decent.runtime.training_process.sharding",
    "dirichlet_split": "decent.learning.shards",
    "first": "decent.runtime.training_process.preparing",
}
"""where each name is, and what it is called there if otherwise"""

if TYPE_CHECKING:
    from decent.config import Config
    from decent.errors import ConfigError, DecentError, InputError, PeerError, RuntimeFault
    from decent.execution import run
    from decent.learning.shards import dirichlet_split
    from decent.learning.task import Task
    from decent.result import Result
    from decent.runtime.shared.script_log import log
    from decent.runtime.training_process.gossip import Gossip
    from decent.runtime.training_process.preparing import first
    from decent.runtime.training_process.sharding import shard
    from decent.runtime.world import here
    from decent.schedule import Schedule, View
    from decent.sweep.call import SweepResult, run_sweep
    from decent.topology import Topology

    world = here


def __getattr__(name: str) -> Any:
    if name in _HOMES:
        home, _, inner = _HOMES[name].partition(":")
        return getattr(importlib.import_module(home), inner or name)
    raise AttributeError(f"module 'decent' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted([*__all__, "__version__"])
