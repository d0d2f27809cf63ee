"""Upgrade old versions of `manifest.json`, which says how data were divided among experts.

Format 1 also had numbers that follow from the arrays beside it, and the versions of libraries.
"""

from typing import Any

REMOVED = {"version", "count", "sizes", "pi", "held_out", "versions"}


def from_1(data: dict[str, Any]) -> dict[str, Any]:
    """Upgrade from format 1: drop redundant keys, and add an empty `stamp` for the data file."""
    kept = {key: value for key, value in data.items() if key not in REMOVED}
    return {"stamp": "", **kept}
