"""Name the settings that the user has set, and that have no effect on a run, simulated or real.

Most of them follow from the configuration, and are known before the start. What a method or a model
has really used is known only from the outcome. Combinations that are refused do not get here. This
module needs no torch. tests/simulation/test_unused.py tries every key with every method.
"""

from collections.abc import Collection, Iterator
from fnmatch import fnmatchcase
from typing import Any

import msgspec

from decent.config import OWN_OPTIMIZER, Config
from decent.config.averaging import RATES, averaging_settings_in
from decent.dynamics import system_on
from decent.files.records import Outcome
from decent.inputs.trust import is_import_path
from decent.simulation import round_names
from decent.topology import Topology
from decent.topology.families import FAMILIES, is_random

NOTICE = "these settings have no effect on this run: "

# In the patterns below, * stands for the rest of a key.
GRAPH = "topology.name"
LINKS = "topology links"
"""no key of a configuration: it stands for the latencies and bandwidths in a topology's file"""
LINK_KEYS = tuple(f"simulation.{key}" for key in ("latency_s", "bandwidth_mbps", "jitter", "loss"))
OF_TOP_K = ("exchange.share", "exchange.bits")
OF_PROTOCOL = (
    "work.shared",
    "work.data",
    "merge.alone",
    "exchange.clip",
    "exchange.max_open",
    "exchange.wait",
    "simulation.momentum",
    "simulation.churn",
)
"""keys of the workers' protocol, which ideal and round-based methods do not run"""
RUNTIME_OF_NETWORK = (
    "chunk_kib",
    "start_s",
    "silent_s",
    "dead_s",
    "ledger",
    "trace",
    "min_workers",
)
"""with `device` and `threads`, the keys of [runtime] that a network simulation uses"""
OF_TASK_OPTIMIZER = ("lr", "weight_decay")
"""options of the built-in tasks that only their own optimizer uses"""
WITHOUT_BATCHES = ("ridge", "logistic", "consensus")
"""tasks whose gradients are exact"""
OF_RANDOM_DATA = ("samples", "features", "spread", "noise", "smallest", "largest")
KEYS_OF_BUFFERS = {
    "merge.norm_statistics": {"norm statistics"},
    "merge.buffers": {"buffers", "frozen parameters"},
}
"""key → the kinds of tensors that it is for, as `Outcome.buffers` names them"""


def dotted_keys(config: Config) -> dict[str, Any]:
    """Return all settings by their dotted keys, with a table's options next to its other keys."""
    found: dict[str, Any] = {}
    for name, value in msgspec.to_builtins(config).items():
        if isinstance(value, dict):
            options = value.pop("options", {})
            found |= {f"{name}.{key}": each for key, each in (value | options).items()}
        else:
            found[name] = value
    return found


def set_by_user(config: Config, preset: Config) -> tuple[str, ...]:
    """Return the keys that the user has changed in `preset`: an included configuration, or the
    defaults."""
    before = {"optimizer.name": OWN_OPTIMIZER} | dotted_keys(preset)
    of_averaging = averaging_settings_in(msgspec.to_builtins(config))
    return tuple(
        key
        for key, value in dotted_keys(config).items()
        if key not in ("defaulted", *config.defaulted)
        and (key in of_averaging or value not in (before.get(key), None, "auto"))
    )


def notices(config: Config, unused: Collection[str]) -> list[str]:
    """Return the notice that names the `unused` keys, if there are any.

    To switch off what a run does not have anyway, such as its trace, needs no notice.
    """
    values = dotted_keys(config)
    named = [
        f"the links of {GRAPH}" if key == LINKS else key
        for key in unused
        if not (key.startswith(("runtime.", "work.")) and values[key] == 0)  # or False
    ]
    return [NOTICE + ", ".join(named)] if named else []


def unused_keys(
    config: Config,
    topology: Topology,
    keys: Collection[str],
    is_real: bool,
    outcome: Outcome | None = None,
) -> list[str]:
    """Return those of `keys` that have no effect on a run of real processes, or on a simulation.

    Without the run's `outcome`, these are the ones that are known before its start.
    """
    patterns = [
        *_unused_by_engine(config, topology, is_real),
        *_unused_by_method(config, topology, keys),
        *_unused_by_task(config),
        *_unused_with_other_keys(config),
        *_observed(outcome or {}),
    ]
    if GRAPH in patterns:
        if topology.links is not None and not is_real:  # messages take the time of these links
            patterns = [each for each in patterns if each != GRAPH]
        else:
            patterns += [f"topology.{option}" for option in config.topology.options]
    unused = [key for key in keys if any(fnmatchcase(key, each) for each in patterns)]
    if config.method.name == "ideal" and topology.links is not None and GRAPH in keys:
        unused.append(LINKS)
    return unused


def _unused_by_engine(config: Config, topology: Topology, is_real: bool) -> Iterator[str]:
    if is_real:
        yield "simulation.*"
        yield from _unused_by_processes(config)
    elif config.script.is_set:  # real processes behind modelled links
        keys = {f"simulation.{key}" for key in config.simulation.__struct_fields__}
        yield from keys - {*LINK_KEYS}
        yield "runtime.shared_memory"
        yield from _unused_by_processes(config)
        yield from _unused_by_links(config, topology)
    else:
        yield from _unused_in_virtual_time(config)
        yield from _unused_by_links(config, topology)


def _unused_by_processes(config: Config) -> Iterator[str]:
    if config.runtime.record:
        yield "exchange.wait"
    if not round_names.is_round_based(config):
        yield from (f"method.{option}" for option in config.method.options)
    if config.script.is_set:
        yield from ("runtime.device", "runtime.records")
    if config.runtime.transport == "ipc":
        yield from ("runtime.host", "runtime.port")


def _unused_in_virtual_time(config: Config) -> Iterator[str]:
    method = config.method.name
    used = ("threads", "device", *RUNTIME_OF_NETWORK) if method == "network" else ("threads",)
    yield from (f"runtime.{key}" for key in config.runtime.__struct_fields__ if key not in used)
    yield from ("merge.base", "task.least_step_s")
    if method == "network":
        yield from ("simulation.replicas", "simulation.device")
    if method == "ideal":
        yield from LINK_KEYS
    if config.simulation.gradients == "poisson":
        yield "simulation.step_jitter"


def _unused_by_links(config: Config, topology: Topology) -> Iterator[str]:
    is_complete = len(topology.edges) == topology.n * (topology.n - 1) // 2
    if topology.links is None:
        if not config.simulation.latency_s:
            yield "simulation.jitter"
    elif config.method.name == "network" or is_complete:
        yield "simulation.latency_s"  # no message goes between workers without a link
        if all(link.bandwidth_bps for link in topology.links):
            yield "simulation.bandwidth_mbps"


def _unused_by_method(config: Config, topology: Topology, keys: Collection[str]) -> Iterator[str]:
    if config.method.name != "network":
        yield from (*OF_PROTOCOL, "optimizer.micro_batch", "optimizer.compile")
    if round_names.is_round_based(config):
        yield from _unused_by_rounds(config)
        return
    yield "method.rounds"
    if not is_random(config.topology.name):
        yield "topology.seed"
    if config.script.is_set:  # its `Gossip` may choose another schedule and dynamics
        return
    yield from _unused_by_schedule(config)
    if {"merge.of", "simulation.momentum"} & {*keys}:  # only then is the dynamics made
        yield from _unused_by_dynamics(config, topology)


def _unused_by_rounds(config: Config) -> Iterator[str]:
    yield from ("schedule.*", *RATES, "merge.of", "exchange.bits")
    if config.dynamics.name != "dadao":  # whose L gives the default learning rate
        yield "dynamics.*"
    if is_import_path(config.method.name):  # it may declare its `unused_keys`
        yield "averaging"
        return
    if config.method.name in round_names.WITHOUT_OPTIMIZER:
        yield "optimizer.*"
    if config.method.name == "choco" and config.exchange.codec == "sign":
        yield "method.share"
    if config.method.name in round_names.ONLY_MEANS:
        yield "exchange.block"
    if config.method.name not in round_names.WITH_TOP_K:
        yield "exchange.share"
    if not round_names.uses_rounds_key(config):
        yield "method.rounds"
    graph = round_names.graph_of_method(config)
    if graph not in (None, config.topology.name):
        yield GRAPH
    if graph != "random_matching" and not (graph is None and is_random(config.topology.name)):
        yield "topology.seed"


def _unused_by_schedule(config: Config) -> Iterator[str]:
    schedule = config.schedule
    only_means = schedule.name in ("continuous", "everyone") and "base" not in schedule.options
    in_one_bit = config.exchange.codec == "sign"
    if only_means or schedule.name == "never":
        yield from (*RATES, *OF_TOP_K, "exchange.max_open")
    if schedule.name == "everyone" and config.dynamics.name == "diloco":
        yield "dynamics.every"
    if in_one_bit:
        yield "exchange.max_open"
    weighs_by_speed = schedule.name == "continuous" or in_one_bit
    if not (weighs_by_speed or config.has_sites):
        yield "work.data"


def _unused_by_dynamics(config: Config, topology: Topology) -> Iterator[str]:
    dynamics = config.make_dynamics()
    if not getattr(dynamics, "uses_chi", True):
        yield "simulation.momentum"
    if not (
        getattr(dynamics, "needs_curvature", False) or system_on(dynamics, topology).flow.any()
    ):
        yield "merge.of"  # the parameters are always at rest


def _unused_by_task(config: Config) -> Iterator[str]:
    if config.work.data == "same" or not (config.has_sites or config.script.is_set):
        yield from ("work.min_sites", "work.missing_s")  # Opacus makes sites of any script
    if config.script.is_set:
        return
    yield from ("work.batches", "work.loss")
    if config.task.name in WITHOUT_BATCHES:
        yield "batch_size"
        if config.task.options.get("file"):
            yield from (f"task.{option}" for option in OF_RANDOM_DATA)
    optimizer = config.optimizer
    if optimizer is not None and not is_import_path(config.task.name):
        for option in OF_TASK_OPTIMIZER:
            if optimizer.name != OWN_OPTIMIZER or option in optimizer.options:
                yield f"task.{option}"


def _unused_with_other_keys(config: Config) -> Iterator[str]:
    if config.topology.models is not None:
        yield "topology.rate"
    if config.topology.name not in FAMILIES:
        yield from (f"topology.{option}" for option in config.topology.options)
    if not (config.can_wait or (config.dynamics.name == "dadao" and config.exchange.wait == 0)):
        yield "exchange.wait"
    if config.exchange.codec != "topk":
        yield from OF_TOP_K
    may_change_codec = config.script.is_set and "exchange.codec" in config.defaulted
    if config.exchange.codec != "int8" and not may_change_codec:
        yield "exchange.block"


def _observed(outcome: Outcome) -> Iterator[str]:
    yield from outcome.get("unused", [])
    if outcome.get("merged_among") and "virtual_s" in outcome:
        kinds = outcome["buffers"].keys()
        yield from (key for key, own in KEYS_OF_BUFFERS.items() if not own & kinds)
