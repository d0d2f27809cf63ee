"""`run.json`: which run a folder holds, and how often it was resumed.

Format 1 named the run's script here. Since format 2 it stands in `config.toml`.
"""

from __future__ import annotations

from typing import Any

TASKS_OWN = "task", "optimizer", "batch_size", "steps", "method", "simulation"
"""keys of a configuration that mean nothing for a script"""


def from_1(data: dict[str, Any]) -> dict[str, Any]:
    """Write script and arguments as the table `script` of a configuration has them."""
    data = dict(data)
    file = data.pop("script", None)
    arguments = data.pop("arguments", [])
    if file is not None:
        data["script"] = {"file": file, "arguments": arguments}
    return data


def with_script(configuration: dict[str, Any], script: dict[str, Any]) -> dict[str, Any]:
    """Return the tables of a run's `config.toml` as they are since format 2: with its script, and
    without those of a task, which format 1 wrote in any case."""
    tables = {key: value for key, value in configuration.items() if key not in TASKS_OWN}
    return {**tables, "script": script}
