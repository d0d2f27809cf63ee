"""Upgrade the `settings.toml` in an ensemble's folder.

Unlike settings that a user writes, this file has every table that its release knew.
"""

from typing import Any


def from_6(data: dict[str, Any]) -> dict[str, Any]:
    """Upgrade from format 6, whose experts had no common model."""
    return {"common": {"steps": 0}, **data}
