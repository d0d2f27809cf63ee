"""Upgrade old configurations: a run's `config.toml`, and those that users have written.

Neither has a number before format 3, so they cannot be told apart.
"""

from typing import Any

KEYS = {
    "simulation.fidelity": "method.name",
    "topology.rounds": "method.rounds",
    "topology.file": "topology.name",
}
"""a key of format 1 → the present one"""
DEFAULTS = {"simulation.fidelity": "network", "topology.rounds": "static"}
"""what format 1 wrote into every configuration, whether or not the user had asked for it"""
MOVED_TASKS = dict.fromkeys(
    ("decent.chaos.paced:Paced", "decent.chaos.run:Paced", "decent.chaos.task:PacedTask"),
    "decent.dev.chaos.task:PacedTask",
)
"""a task that decent itself named by its module up to format 3 → its present name"""
STORED_BY_3 = {"announce", "chunk_kib", "dead_s", "gpus_per_worker", "ranks", "shared_memory"}
"""keys of [runtime] that tell a `config.toml` of format 3 from a file that a person has written"""


def from_1(data: dict[str, Any]) -> dict[str, Any]:
    """Upgrade from format 1: move values to their renamed keys, and drop unchanged defaults."""
    tables = {
        name: dict(table) if isinstance(table, dict) else table for name, table in data.items()
    }
    for old, new in KEYS.items():
        table, name = old.split(".")
        inner = tables.get(table)
        if not isinstance(inner, dict) or name not in inner:
            continue
        value = inner.pop(name)
        if value != DEFAULTS.get(old):
            _set_renamed_key(tables, new, value)
    return tables


def _set_renamed_key(tables: dict[str, Any], dotted: str, value: Any) -> None:
    """Set a dotted key in nested tables, but never overwrite a key of `[method]`."""
    table, name = dotted.split(".")
    inner = tables.get(table) or {}
    if isinstance(inner, str):
        inner = {"name": inner}
    if table == "method" and name in inner:
        return
    tables[table] = inner | {name: value}


def from_3(data: dict[str, Any]) -> dict[str, Any]:
    """Upgrade from format 3: rename a task that has moved, and mark a script's defaults."""
    task = data.get("task")
    name = task.get("name") if isinstance(task, dict) else None
    if isinstance(name, str) and name in MOVED_TASKS:
        data = data | {"task": data["task"] | {"name": MOVED_TASKS[name]}}
    return _with_defaulted_averaging(data)


def _with_defaulted_averaging(data: dict[str, Any]) -> dict[str, Any]:
    """Mark the averaging settings as defaults that a script may override.

    This applies to stored runs of a script that average over all workers.

    If such a script chose a schedule or dynamics for pairs, the other one and the codec were those
    of pairs, whatever the configuration said. Any other configuration has its former meaning
    without a change: a stored one names its graph, schedule, dynamics, codec and optimizer.
    """
    names = ("script", "runtime", "schedule", "dynamics")
    if "defaulted" in data or not all(isinstance(data.get(name), dict) for name in names):
        return data
    was_stored = data["runtime"].keys() >= STORED_BY_3
    schedule = data["schedule"]
    base = schedule.get("base") if schedule.get("name") == "window" else schedule
    takes_means = (base.get("name") if isinstance(base, dict) else base) == "everyone"
    if "averaging" in data or not (was_stored and takes_means):
        return data
    keys = [f"{name}.{key}" for name in ("schedule", "dynamics") for key in data[name]]
    return data | {"averaging": "all", "defaulted": ["averaging", "exchange.codec", *keys]}
