"""The labels with which a run's title and summary describe a synchronous, round-based method.

Such a method replaces the schedule and the dynamics of its configuration, and many do not use the
topology either. This module is outside of `rounds`, which needs torch.
"""

from collections.abc import Sequence
from pathlib import Path

from decent.config import Config
from decent.files.records import MethodNames
from decent.inputs.trust import is_import_path

ROUNDS = "rounds"
"""the name of the schedule of these methods"""
ONLY_MEANS = ("all_reduce", "local_sgd", "diloco")
"""methods that send nothing but means over all workers"""
WITH_MEANS = (*ONLY_MEANS, "gossip_pga")
"""methods that take means over all workers"""
WITHOUT_GRAPH = (*ONLY_MEANS, "noloco", "epidemic")
"""methods in which any worker may meet any other"""
WITHOUT_OPTIMIZER = ("tracking", "msda", "adom", "continuized")
"""methods with step sizes of their own"""
WITH_TOP_K = ("dpsgd", "gossip_pga", "qgm", "tracking")
"""methods that call `Problem.mix`, which alone can use the codec `topk`"""
ON_TOPOLOGY = ("gossip", "msda", "adom", "continuized", "relay", "choco")
"""methods that use the edges of the topology; all others mix as `method.rounds` says"""


def is_round_based(config: Config) -> bool:
    return config.method.name not in ("network", "ideal")


def uses_rounds_key(config: Config) -> bool:
    """Return whether the method uses `method.rounds`, the setting that selects mixing matrices."""
    return config.method.name not in (*WITHOUT_GRAPH, *ON_TOPOLOGY) and not arcs_of(config)


def needs_matrix(config: Config) -> bool:
    """Return whether the method is known to need a matrix of all pairs of workers."""
    name = config.method.name
    if is_import_path(name):
        return False
    return uses_rounds_key(config) or name in ("msda", "adom", "relay", "choco")


def arcs_of(config: Config) -> Sequence[Sequence[int]]:
    """Return the directed edges that SGP has in place of the topology, if it has any."""
    return config.method.options.get("arcs", ()) if config.method.name == "sgp" else ()


def graph_of_method(config: Config) -> str | None:
    """Name the graph that the method uses instead of the configured topology, or return None."""
    if config.method.name in WITHOUT_GRAPH:
        return "complete"
    if arcs_of(config):
        return "arcs"
    if uses_rounds_key(config) and config.method.rounds != "static":
        return config.method.rounds.rpartition(":")[2]
    return None


def method_labels(config: Config) -> MethodNames:
    """Return the labels of a round-based method for the summary: averaging, graph and so on."""
    return {
        "averaging": "all" if config.method.name in WITH_MEANS else "pairs",
        "graph": graph_of_method(config) or Path(config.topology.name).stem,
        "schedule": ROUNDS,
        "dynamics": config.method.name,
        "codec": config.exchange.codec,
    }
