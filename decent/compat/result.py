"""`workers/<id>/result.json`: a worker's part of the summary.

Format 2 added `ended`, `planned`, `buffers`, `notes` and the total of `wait_ms`. Nothing that reads
a finished run needs them.
"""

from __future__ import annotations

from typing import Any


def from_3(data: Any) -> Any:
    """Remove the version of decent from `arithmetic`: later versions compute the same bits."""
    if not isinstance(data, dict) or "arithmetic" not in data:
        return data
    arithmetic = {name: value for name, value in data["arithmetic"].items() if name != "decent"}
    return data | {"arithmetic": arithmetic}
