"""`manifest.json` of an ensemble: whose data were divided, and how.

Format 1 also had numbers that follow from the arrays beside it, and the versions of libraries.
"""

from __future__ import annotations

from typing import Any

REMOVED = {"version", "count", "sizes", "pi", "held_out", "versions"}


def from_1(data: dict[str, Any]) -> dict[str, Any]:
    """Remove what follows from the arrays; the state of the data's file was not recorded."""
    kept = {key: value for key, value in data.items() if key not in REMOVED}
    return {"stamp": "", **kept}
