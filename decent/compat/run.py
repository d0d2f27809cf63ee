"""Upgrade old versions of `run.json`, which identifies a run and counts how often it resumed.

Format 1 named the run's script here. Since format 2 it stands in `config.toml`.
"""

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


def missing_fields(
    configuration: dict[str, Any], graph: str, state: dict[str, Any]
) -> dict[str, Any]:
    """Return the fields that an old `run.json` lacks, for a run that resumes.

    `graph` is the digest of its topology. `state` is a communicator's checkpoint, which tells the
    chunk size that "auto" meant then; it is empty if the workers train independently.
    """
    runtime = configuration["runtime"]
    chunk_kib = state.get("chunk_kib") if runtime["chunk_kib"] == "auto" else None
    if chunk_kib is not None:
        configuration = configuration | {"runtime": runtime | {"chunk_kib": chunk_kib}}
    return {"config": configuration, "graph": graph, "chunk_kib": chunk_kib}


def step_at_checkpoint(state: dict[str, Any]) -> int:
    """Return the run's step in a communicator's checkpoint. Old ones have only the worker's own."""
    own_steps = state.get("clock", {}).get("steps", 0)
    step: int = state.get("progress", {}).get("step", own_steps)
    return step
