"""`workers/<id>/checkpoints.json`: the checkpoints of a worker, for machines without its folder.

Format 1 had no such file. In format 2 it was the list of their spans alone.
"""

from __future__ import annotations

from typing import Any


def from_2(checkpoints: Any) -> Any:
    """Return the list of spans under the key that it has since format 3."""
    return {"spans": checkpoints} if isinstance(checkpoints, list) else checkpoints
