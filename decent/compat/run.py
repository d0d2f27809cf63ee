"""Upgrade old versions of `run.json`, which identifies a run and counts how often it resumed.

Format 1 named the run's script here. Since format 2 it stands in `config.toml`.
"""

from __future__ import annotations

from typing import Any

TASKS_OWN = "task", "optimizer", "batch_size", "steps", "method", "simulation"
"""keys of a configuration that mean nothing for a script"""


def from_1(data: dict[str, Any]) -> dict[str, Any]:
    """Upgrade from format 1: move the script's file and arguments into one `script` table."""
    data = dict(data)
    file = data.pop("script", None)
    arguments = data.pop("arguments", [])
    if file is not None:
        data["script"] = {"file": file, "arguments": arguments}
    return data


def with_script(configuration: dict[str, Any], script: dict[str, Any]) -> dict[str, Any]:
    """Add `script` to a format 1 configuration, and drop the keys that scripts do not use."""
    tables = {key: value for key, value in configuration.items() if key not in TASKS_OWN}
    return {**tables, "script": script}
