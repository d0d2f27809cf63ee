"""Upgrade old versions of `workers/<id>/result.json`, a worker's final report.

Format 2 added `ended`, `planned`, `buffers`, `notes` and the total of `wait_ms`. Nothing that reads
a finished run needs them.
"""

from typing import Any


def from_3(data: Any) -> Any:
    """Upgrade from format 3: drop decent's version from the record of the numerical environment."""
    if not isinstance(data, dict) or "arithmetic" not in data:
        return data
    arithmetic = {name: value for name, value in data["arithmetic"].items() if name != "decent"}
    return data | {"arithmetic": arithmetic}
