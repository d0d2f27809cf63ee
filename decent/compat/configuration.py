"""Upgrade old configurations: a run's `config.toml`, users' files, and `--set KEY=VALUE`.

Keys that were renamed stand in `aliases.KEYS`; all others are as they were.
"""

from __future__ import annotations

from typing import Any

from decent.compat import renamed
from decent.compat.aliases import KEYS

DEFAULTS = {"simulation.fidelity": "network", "topology.rounds": "static"}
"""what format 1 wrote into every configuration, whether or not the user had asked for it"""
STORED_BY_3 = {"announce", "chunk_kib", "dead_s", "gpus_per_worker", "ranks", "shared_memory"}
"""keys of [runtime] that tell a `config.toml` of format 3 from a file that a person has written"""


def present_key(old_key: str) -> str:
    """Return the present name of a dotted key, and warn if it was renamed."""
    if old_key not in KEYS:
        return old_key
    renamed.warn_about_flag(old_key, f"is now {KEYS[old_key]}")
    return KEYS[old_key]


def from_1(data: dict[str, Any]) -> dict[str, Any]:
    """Upgrade from format 1: move values to their renamed keys, and drop unchanged defaults."""
    tables = {
        name: dict(table) if isinstance(table, dict) else table for name, table in data.items()
    }
    for old in KEYS:
        table, name = old.split(".")
        inner = tables.get(table)
        if not isinstance(inner, dict) or name not in inner:
            continue
        value = inner.pop(name)
        if value != DEFAULTS.get(old):
            _set_renamed_key(tables, present_key(old), value)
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
    """Upgrade from format 3: mark the averaging settings as defaults that a script may override.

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
