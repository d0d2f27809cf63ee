"""Upgrade old versions of `status.json`, the live status of a run's workers.

Format 1 had no such file. In format 2 it was the list of the workers' states alone.
"""

from typing import Any


def from_2(status: Any) -> Any:
    """Upgrade from format 2: wrap the bare list of statuses as `{"workers": …}`."""
    return {"workers": status} if isinstance(status, list) else status
