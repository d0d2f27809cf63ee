"""Upgrade old versions of `workers/<id>/checkpoints.json`, the list of a worker's checkpoints.

Format 1 had no such file. In format 2 it was the list of their spans alone.
"""

from __future__ import annotations

from typing import Any


def from_2(checkpoints: Any) -> Any:
    """Upgrade from format 2: wrap the bare list of checkpoints as `{"spans": …}`."""
    return {"spans": checkpoints} if isinstance(checkpoints, list) else checkpoints
