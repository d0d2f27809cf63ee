"""Decide how the workers of a run average their models. No other module has a default for this.

    averaging            topology            schedule              dynamics               codec
    "all"                complete            continuous            gossip                 exact
    "all", of the whole  complete, or        everyone, every = 10  diloco, momentum 0.5   int8
    model at intervals   exponential > 16
    "pairs"              ring                poisson               a2cid2                 exact
    "gossip"             circulant, or       poisson               gossip                 sign
                         rings > 64
    "once"               complete, or        poisson               gossip                 exact
                         circulant > 16
    "local-sgd"          complete, or        everyone, every = 10  gossip                 int8
    "diloco"             exponential > 16    everyone, every = 10  diloco, momentum 0.5   int8

A key that is set keeps its value. The others come from the row that `averaging` names or, without
it, from the row that the other keys ask for (`implied_averaging`). If they ask for none, that is
"all". Its second row is for runs that the first cannot serve (`_fits_continuous`).

"all" and "pairs" are families of methods. The other rows are `METHODS`: each names one method, and
refuses the keys that would make it another.

The functions here work on `Keys`, the dotted keys of a configuration that concern this choice. A
complete configuration lists in `defaulted` the keys that the user has not set. So it can be stored
or sent to another machine, and a script can still replace these keys there, and only these.
"""

from collections.abc import Collection, Mapping
from typing import Any, Literal

from decent.dynamics.gossip import MOST_CONTINUOUS
from decent.errors import ConfigError

Averaging = Literal["all", "gossip", "local-sgd", "diloco", "once", "pairs"]
Keys = dict[str, Any]
"""dotted key → value, such as {"schedule.name": "everyone", "schedule.every": 10}"""

AUTO = "auto"
"""the value of a key that is not set"""
TABLES = ("topology", "schedule", "dynamics")
DEFAULTS: dict[Averaging, Keys] = {
    "all": {"schedule.name": "everyone", "dynamics.name": "diloco", "exchange.codec": "int8"},
    "gossip": {"schedule.name": "poisson", "dynamics.name": "gossip", "exchange.codec": "sign"},
    "local-sgd": {"schedule.name": "everyone", "dynamics.name": "gossip", "exchange.codec": "int8"},
    "diloco": {"schedule.name": "everyone", "dynamics.name": "diloco", "exchange.codec": "int8"},
    "once": {"schedule.name": "poisson", "dynamics.name": "gossip", "exchange.codec": "exact"},
    "pairs": {"schedule.name": "poisson", "dynamics.name": "a2cid2", "exchange.codec": "exact"},
}
METHODS: tuple[Averaging, ...] = ("gossip", "local-sgd", "diloco", "once")
PERIODIC = "local-sgd", "diloco"
"""the methods whose schedule gives the times of means"""
CONTINUOUS: Keys = {
    "schedule.name": "continuous",
    "dynamics.name": "gossip",
    "exchange.codec": "exact",
}
"""replace the defaults of "all" where they fit"""
SCHEDULES_OF_ALL = ("continuous", "everyone")
OPTIONS_FOR_ALL: Keys = {"schedule.every": 10, "dynamics.momentum": 0.5}
"""the default options of "everyone" and "diloco\""""
MOST_CONNECTED = 16
"""the largest run in which each worker is connected to all others, for periodic means or "once\""""

MOST_CIRCULANT = 64
"""Beyond so many workers, two rings in different orders mix faster than a ring with chords."""
RATES = ("topology.rate", "topology.models")
OPTIONS_OF_CONTINUOUS = ("schedule.scale_lr", "schedule.correct_drift")
OPTIONS_OF_MEANS = (
    *OPTIONS_OF_CONTINUOUS,
    "schedule.every",
    "schedule.base",
    "dynamics.lr",
    "dynamics.momentum",
)
OPTIONS_OF_PAIRS = (
    "schedule.redistribute",
    "schedule.intensity",
    "dynamics.safety",
    "dynamics.step",
)
"""options that ask for one kind of averaging if their table has no name"""
DYNAMICS_FOR_PAIRS = ("a2cid2", "dadao", "noloco", "gasloc")
"""dynamics that are made for exchanges in pairs only"""
DYNAMICS_FOR_GOSSIP = ("gossip", "a2cid2")
"""the dynamics that "gossip", "once" and the codec "sign" can have"""


def works_on_edges(averaging: str | None) -> bool:
    """Return whether neighbours exchange in pairs. Otherwise workers take means over all of them,
    or, for None, do not average."""
    return averaging in ("gossip", "once", "pairs")


def averaging_settings_in(tables: Mapping[str, Any]) -> Keys:
    """Extract the settings that concern averaging from nested `tables`, as dotted keys."""
    keys = {"averaging": tables.get("averaging")}
    for name in TABLES:
        keys |= {f"{name}.{key}": value for key, value in _flat_options(tables.get(name)).items()}
    keys["exchange.codec"] = _flat_options(tables.get("exchange")).get("codec")
    if tables.get("compressor") and keys["exchange.codec"] in (None, AUTO):
        keys["exchange.codec"] = "sign"  # whose place it takes
    keys["exchange.clip"] = _flat_options(tables.get("exchange")).get("clip") or None
    keys.pop("topology.seed", None)
    return {key: value for key, value in keys.items() if _is_set(key, value)}


def _flat_options(value: Any) -> dict[str, Any]:
    """Return a table of a configuration as one flat dictionary; an empty one if it is invalid."""
    if isinstance(value, str):
        return {"name": value}
    if not isinstance(value, Mapping):
        return {}
    table = dict(value)
    options = table.pop("options", None)
    return table | dict(options) if isinstance(options, Mapping) else table


def _is_set(key: str, value: Any) -> bool:
    may_be_auto = key.endswith(".name") or key in ("topology.rate", "exchange.codec")
    return value is not None and not (may_be_auto and value == AUTO)


def named_averaging(keys: Keys) -> Averaging | None:
    """Return the averaging that the settings name, if any. The codec "sign" stands for "gossip"."""
    name = keys.get("averaging", "gossip" if keys.get("exchange.codec") == "sign" else None)
    return next((each for each in DEFAULTS if each == name), None)


def implied_averaging(keys: Keys, method: str = "network") -> Averaging | None:
    """Return the averaging that the settings name or imply, or None if "all" and "pairs" both fit.

    `method` is that of a simulation. Ideal and round-based ones are about graphs, so they ask for
    pairs, as a graph does.
    """
    if named := named_averaging(keys):
        return named
    if keys.get("schedule.name", "everyone") not in SCHEDULES_OF_ALL:
        return "pairs"
    without_name = {key for key in keys if f"{_table_of(key)}.name" not in keys}
    if without_name.intersection(OPTIONS_OF_MEANS):
        return "all"
    if keys.get("schedule.name") == "continuous":
        return "all"
    # With means, the outer step of diloco follows each mean, and `every` is not used.
    own_outer_steps = "dynamics.name" in keys and "dynamics.every" in keys
    if keys.get("dynamics.name", "diloco") != "diloco" or own_outer_steps:
        return "pairs"
    if without_name.intersection(OPTIONS_OF_PAIRS) or method != "network":
        return "pairs"
    if any(_table_of(key) == "topology" for key in keys):
        return "pairs"
    return "all" if "schedule.name" in keys else None


def fill_in_defaults(
    keys: Keys, defaulted: Collection[str], workers: int | None, method: str
) -> tuple[Keys, set[str]]:
    """Fill in missing averaging settings. Return all settings, and the keys that have defaults.

    `defaulted` are those of `keys` that the user has not set. Raises ConfigError if keys contradict
    each other.
    """
    defaulted = {*defaulted} & keys.keys()
    keys = dict(keys)
    is_round_based = method not in ("network", "ideal")
    if keys.get("exchange.codec") == "sign" and is_round_based:
        del keys["exchange.codec"]  # for a round-based method, it is a codec like any other
        keys, defaulted = fill_in_defaults(keys, defaulted, workers, method)
        return keys | {"exchange.codec": "sign"}, defaulted - {"exchange.codec"}
    if named := named_averaging(keys):
        keys["averaging"] = named
    if keys.get("exchange.codec", "sign" if named == "gossip" else None) == "sign":
        _check_sign(keys, method)
    if method != "network" and "exchange.codec" in defaulted:
        del keys["exchange.codec"]
    if keys.get("schedule.name") == "continuous" and "schedule.name" in defaulted:
        others = {k: v for k, v in keys.items() if not (k in CONTINUOUS and k in defaulted)}
        if not _fits_continuous(others, workers, method):  # a later source has changed that
            keys = others | {"schedule.name": "everyone"}
            defaulted &= keys.keys()
    asking = {k: v for k, v in keys.items() if not (k == "topology.name" and k in defaulted)}
    averaging = implied_averaging(asking, method) or "all"
    graph = default_graph("pairs" if is_round_based else averaging, workers)
    defaults = DEFAULTS[averaging] | {"topology.name": graph}
    is_named = keys.get("schedule.name") == "continuous"
    if averaging == "all" and (is_named or _fits_continuous(keys, workers, method)):
        defaults = CONTINUOUS | {"topology.name": "complete"}
    if method != "network":
        defaults["exchange.codec"] = "exact"

    is_chosen = averaging in METHODS or ("averaging" in keys and "averaging" not in defaulted)
    was_complete = defaults.keys() <= keys.keys() and not is_chosen
    if not works_on_edges(averaging) and not was_complete:
        for key, value in OPTIONS_FOR_ALL.items():
            name = f"{_table_of(key)}.name"
            if keys.get(name, defaults[name]) == DEFAULTS["all"][name]:
                defaults[key] = value
    defaulted |= defaults.keys() - keys.keys()
    keys = defaults | keys
    if not is_chosen:
        keys["averaging"] = _averaging_of_schedule(keys) or "pairs"
        defaulted.add("averaging")
    _check_keys_fit(keys, defaulted)
    return keys, defaulted


def _fits_continuous(keys: Keys, workers: int | None, method: str) -> bool:
    """Return whether the settings allow the default, all-to-all averaging. Options of periodic
    averaging, an incomplete graph or too many workers rule it out."""
    fitting = ("averaging", *OPTIONS_OF_CONTINUOUS, "topology.name", "exchange.codec")
    return (
        method == "network"
        and (workers or 0) <= MOST_CONTINUOUS
        and keys.get("topology.name", "complete") == "complete"
        and keys.get("exchange.codec", "exact") == "exact"
        and all(key in fitting for key in keys)
    )


def replaces_continuous(keys: Keys, changes: Keys) -> bool:
    """Return whether `changes` switch the schedule to or from "continuous". The old schedule's
    defaults then no longer apply."""
    names = {keys.get("schedule.name"), changes.get("schedule.name", keys.get("schedule.name"))}
    return len(names) == 2 and "continuous" in names


def default_graph(averaging: Averaging, workers: int | None) -> str:
    """Return the name of the graph for a run that names none."""
    if averaging == "pairs":
        return "ring"
    if averaging != "gossip" and (workers or 0) <= MOST_CONNECTED:
        return "complete"
    if not works_on_edges(averaging):
        return "exponential"
    return "rings" if averaging == "gossip" and (workers or 0) > MOST_CIRCULANT else "circulant"


def with_gossip_arguments(
    keys: Keys, defaulted: Collection[str], arguments: Keys, workers: int
) -> tuple[Keys, set[str]]:
    """Apply the arguments of a script's `Gossip(...)` to a run's averaging settings. Return the new
    settings, and the keys that still have defaults.

    If the script chooses the other averaging, the defaults of that one replace the defaults here.
    The run keeps its graph, unless the script has one, or names one of `METHODS`.
    Raises ConfigError if the arguments contradict a key that the user has set.
    """
    replaced = {_table_of(key) for key in arguments}
    kept = {key: value for key, value in keys.items() if _table_of(key) not in replaced}
    own = {key: value for key, value in kept.items() if key not in defaulted}
    if arguments.get("averaging") in METHODS and arguments["averaging"] != keys["averaging"]:
        return fill_in_defaults(own | arguments, (), workers, "network")

    # The user's graph and dynamics have had their effect on the choice already.
    settled = {"topology", "dynamics"} if "dynamics.name" in own else {"topology"}
    asking = {key: value for key, value in own.items() if _table_of(key) not in settled} | arguments
    if "topology.name" not in defaulted:  # another graph in place of the user's asks for nothing
        asking.pop("topology.name", None)
    wanted = asking.get("averaging") or _averaging_of_schedule(asking) or implied_averaging(asking)

    # As on the command line, a schedule of means alone does not undo a choice of pairs.
    changes = wanted == "pairs" or "averaging" in arguments
    if replaces_continuous(keys, arguments):
        kept = {
            k: v for k, v in kept.items() if k in own or _table_of(k) in ("averaging", "topology")
        }
    if changes and wanted != keys["averaging"]:
        adjusted = {_table_of(key) for key in own if _table_of(key) in TABLES} | {"topology"}
        kept = {k: v for k, v in kept.items() if k in own or _table_of(k) in adjusted}
        kept["averaging"] = wanted
    defaulted = kept.keys() - own.keys() - arguments.keys()
    return fill_in_defaults(kept | arguments, defaulted, None, "network")


def _table_of(key: str) -> str:
    return key.partition(".")[0]


def _averaging_of_schedule(keys: Keys) -> Averaging | None:
    """Return whether the schedule averages over "all" or in "pairs". Return None for a missing or
    custom schedule: custom code must not run while a configuration is read."""
    name = keys.get("schedule.name")
    if name == "window":
        name = _flat_options(keys.get("schedule.base")).get("name", "poisson")
    if not isinstance(name, str) or ":" in name:
        return None
    return "all" if name in SCHEDULES_OF_ALL else "pairs"


# contradictions


def _check_keys_fit(keys: Keys, defaulted: Collection[str]) -> None:
    """Raise ConfigError if a setting conflicts with the run's averaging method."""
    schedule = keys["schedule.name"]
    averaging = _averaging_of_schedule(keys)
    if "averaging" not in defaulted and averaging is not None:
        check_schedule(keys["averaging"], schedule, averaging == "all")
    if keys["averaging"] in METHODS:
        _check_method(keys)
    if schedule == "poisson" and "schedule.every" in keys:
        raise ConfigError(
            "schedule.every is the number of steps between two means over all workers, but this "
            "run averages in pairs",
            remedy='set averaging = "all", or use topology.rate to say how often pairs exchange',
            key="schedule.every",
            value=keys["schedule.every"],
        )
    for key in OPTIONS_OF_CONTINUOUS:
        if schedule == "poisson" and key in keys:
            message = f"{key} belongs to the default method, but this run averages in pairs"
            raise ConfigError(message, remedy='set averaging = "all"', key=key, value=keys[key])
    if schedule == "continuous":
        _check_continuous(keys, defaulted)
    if schedule != "everyone" or "schedule.name" not in defaulted or "schedule.base" in keys:
        return
    for key in (*RATES, "dynamics.name"):
        is_for_pairs = key in RATES or keys[key] in DYNAMICS_FOR_PAIRS
        if is_for_pairs and key in keys and key not in defaulted:
            raise ConfigError(
                f"{key} = {keys[key]!r} is for averaging in pairs, but this run averages over all "
                "workers",
                remedy=f'remove {key}, or set averaging = "pairs"',
                key=key,
                value=keys[key],
            )
    if "dynamics.name" in defaulted:
        _refuse_outer_interval(keys)


def _refuse_outer_interval(keys: Keys) -> None:
    """Raise ConfigError if `dynamics.every` is set, which means over all workers do not use."""
    if "dynamics.every" in keys:
        raise ConfigError(
            "dynamics.every has no effect, because each averaging round has one outer step",
            remedy="set schedule.every instead",
            key="dynamics.every",
            value=keys["dynamics.every"],
        )


def _check_method(keys: Keys) -> None:
    """Raise ConfigError for a key that contradicts the one of `METHODS` that `keys` name."""
    name = keys["averaging"]
    row = DEFAULTS[name]
    schedule = keys["schedule.name"]
    # key → the averaging that it is for
    misfits = dict.fromkeys(OPTIONS_OF_CONTINUOUS, "all")
    if schedule in ("continuous", "never"):
        misfits["schedule.name"] = "all" if schedule == "continuous" else "pairs"
    if works_on_edges(name):
        if keys["dynamics.name"] not in DYNAMICS_FOR_GOSSIP:
            misfits["dynamics.name"] = "pairs"
        if (keys["exchange.codec"] == "sign") != (name == "gossip"):
            misfits["exchange.codec"] = "pairs" if name == "gossip" else "gossip"
        if schedule == "poisson":
            misfits["schedule.every"] = "local-sgd"
    else:
        if keys["dynamics.name"] != row["dynamics.name"]:
            is_for_pairs = keys["dynamics.name"] in DYNAMICS_FOR_PAIRS
            misfits["dynamics.name"] = "pairs" if is_for_pairs else "all"
        _refuse_outer_interval(keys)
        if schedule == "everyone":
            misfits["schedule.base"] = "all"
        misfits |= dict.fromkeys((*RATES, "dynamics.step", "dynamics.safety"), "gossip")
    if name != "diloco":
        misfits |= dict.fromkeys(("dynamics.lr", "dynamics.momentum"), "diloco")
    for key, other in misfits.items():
        if key in keys:
            raise ConfigError(
                f'{key} = {keys[key]!r} does not fit averaging = "{name}"',
                remedy=f'remove {key}, or set averaging = "{other}"',
                key=key,
                value=keys[key],
            )


def _check_sign(keys: Keys, method: str) -> None:
    """Raise ConfigError for a setting that gossip in one bit, the codec "sign", cannot have."""
    if method != "network":
        raise ConfigError(
            f"gossip in one bit has its own protocol, which method = {method!r} does not run",
            remedy='use method = "network", or averaging = "pairs"',
            key="method.name",
            value=method,
        )
    reasons = {"exchange.clip": "cannot clip exchanges"}
    if not works_on_edges(keys["averaging"]):
        reasons["averaging"] = "takes no means over all workers"
    if _averaging_of_schedule(keys) == "all":
        reasons["schedule.name"] = "takes no means over all workers"
    if keys.get("dynamics.name", "gossip") not in DYNAMICS_FOR_GOSSIP:
        reasons["dynamics.name"] = 'needs the dynamics "gossip" or "a2cid2"'
    for key, reason in reasons.items():
        if key in keys:
            raise ConfigError(
                f'{key} = {keys[key]!r}, but gossip in one bit (the codec "sign") {reason}',
                remedy=f"remove {key}, or choose another averaging and codec",
                key=key,
                value=keys[key],
            )


def _check_continuous(keys: Keys, defaulted: Collection[str]) -> None:
    """Raise ConfigError for a key that all-to-all averaging would ignore."""
    for key in (*RATES, "exchange.codec", "exchange.clip"):
        if key in keys and key not in defaulted and keys[key] != CONTINUOUS.get(key):
            raise ConfigError(
                f"{key} has no effect on all-to-all averaging",
                remedy=f'remove {key}, or set schedule = "everyone"',
                key=key,
                value=keys[key],
            )


def check_schedule(averaging: Averaging, schedule: str, takes_means: bool) -> None:
    """Raise ConfigError if the schedule with this name does not fit the chosen `averaging`."""
    if takes_means != works_on_edges(averaging):
        return
    does = "takes means over all workers" if takes_means else "takes no means over all workers"
    raise ConfigError(
        f'averaging = "{averaging}", but the schedule {schedule!r} {does}',
        remedy="remove either averaging or the choice of the schedule. A schedule of your own says "
        "so by its attribute takes_means; gossip may yield EVERYONE without it",
        key="averaging",
        value=averaging,
    )
