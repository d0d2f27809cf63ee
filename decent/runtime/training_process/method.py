"""Choose a worker's averaging method from the configuration and the arguments of `Gossip`.

`decent.config.averaging` has the rules.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from decent import dynamics as dynamics_package
from decent import merge as merge_package
from decent import schedule as schedule_package
from decent.config import Config, NamedChoice
from decent.config import averaging as rules
from decent.config.averaging import Averaging, Keys
from decent.dynamics import Diloco, Dynamics
from decent.errors import ConfigError
from decent.files.records import MethodNames
from decent.merge import Merge
from decent.schedule import (
    SCHEDULES,
    Continuous,
    Everyone,
    Modulated,
    Never,
    Schedule,
    averages_all,
    takes_means,
)
from decent.topology import Topology
from decent.transport.configured import make_codec
from decent.worker.codes.codecs import Codec


@dataclass(frozen=True)
class ExchangeMethod:
    """A worker's schedule, dynamics and codec for exchanging models, with their display names."""

    schedule: Schedule
    dynamics: Dynamics
    codec: Codec
    names: MethodNames
    config: Config
    """the run's configuration, with the arguments of `Gossip` applied"""


def choose_method(
    config: Config,
    averaging: Averaging | None = None,
    topology: Topology | None = None,
    schedule: Any = None,
    dynamics: str | Dynamics | None = None,
) -> ExchangeMethod:
    """Return the averaging method of `config`, overridden by the arguments given to `Gossip`.

    Raises ConfigError if they contradict each other, or the `averaging` that the user has set.
    """
    arguments: Keys = {}
    own_schedule = None
    own_dynamics = None
    if averaging is not None:
        if averaging not in rules.DEFAULTS:
            message = f"there is no averaging {averaging!r}"
            remedy = f"choose one of {', '.join(rules.DEFAULTS)}"
            raise ConfigError(message, remedy=remedy, key="averaging")
        arguments["averaging"] = averaging
    if topology is not None:
        arguments["topology.name"] = topology.family or "own"
    if schedule:
        options = _options_of_user(config, "schedule", schedule)
        own_schedule = schedule_package.get(schedule, **options)
        if (averaging or config.averaging) in rules.PERIODIC:
            own_schedule = schedule_package.with_means(own_schedule)
        arguments["schedule.name"] = _name_for_rules(own_schedule)
    if dynamics:
        if isinstance(dynamics, str):
            options = _options_of_user(config, "dynamics", dynamics)
            dynamics = dynamics_package.get(dynamics, **options)
        own_dynamics = dynamics
        arguments["dynamics.name"] = "diloco" if isinstance(dynamics, Diloco) else dynamics.name
    if arguments:
        config = config.with_arguments(arguments)

    chosen = own_schedule or config.make_schedule()
    schedule_name = config.schedule.name
    if own_schedule is not None:
        schedule_name = schedule if isinstance(schedule, str) else _schedule_name(own_schedule)
    names: MethodNames = {
        "averaging": _averaging_of(config, chosen),
        "graph": Path(config.topology.name).stem,
        "schedule": schedule_name,
        "dynamics": own_dynamics.name if own_dynamics else config.dynamics.name,
        "codec": config.exchange.codec,
    }
    if config.compressor:
        names["compressor"] = config.compressor.name.rpartition(":")[2]
    if config.averaging in rules.METHODS and isinstance(chosen, Everyone):
        names["every"] = chosen.every
    codec = make_codec(config)
    return ExchangeMethod(chosen, own_dynamics or config.make_dynamics(), codec, names, config)


def choose_merge(config: Config, merge: str | Merge | None) -> Merge:
    """Return the `merge` that the script has given to `Gossip`, or else that of `config`."""
    own_merge = merge_package.get(merge) if isinstance(merge, str) else merge
    chosen = own_merge or config.make_merge()
    merge_package.check_works_over_network(chosen)
    return chosen


def _options_of_user(config: Config, table: str, given: Any) -> dict[str, Any]:
    """Return the options set in the configuration's `table`, if it selects the name `given`."""
    choice: NamedChoice = getattr(config, table)
    if not isinstance(given, str) or given != choice.name:
        return {}
    options = choice.options.items()
    return {key: value for key, value in options if f"{table}.{key}" not in config.defaulted}


def _schedule_name(schedule: Schedule) -> str:
    """Return a schedule's name in the configuration, or else its `name` or its class name."""
    kind = type(schedule)
    for name, reference in SCHEDULES.items():
        if reference == f"{kind.__module__}:{kind.__name__}":
            return name
    if isinstance(schedule, Modulated):
        return _schedule_name(schedule_package.get(schedule.base))
    return str(getattr(schedule, "name", kind.__name__))


def _name_for_rules(schedule: Schedule) -> str:
    """Return the schedule name by which `config.averaging` looks up its rules for `schedule`."""
    if takes_means(schedule):
        return "everyone"
    if isinstance(schedule, Continuous):
        return "continuous"
    name = _schedule_name(schedule)
    return f"{name}()" if name in rules.SCHEDULES_OF_ALL else name  # a function with that name


def _averaging_of(config: Config, schedule: Schedule) -> Averaging | None:
    if config.averaging in rules.METHODS:
        return config.averaging
    if isinstance(schedule, Never):
        return None
    return "all" if averages_all(schedule) else "pairs"
