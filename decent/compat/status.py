"""`status.json`: where the workers are, while the run goes on.

Format 1 had no such file. In format 2 it was the list of the workers' states alone.
"""

from __future__ import annotations

from typing import Any


def from_2(status: Any) -> Any:
    """Return the list of states under the key that it has since format 3."""
    return {"workers": status} if isinstance(status, list) else status
