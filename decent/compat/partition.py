"""Upgrade old versions of `partition.safetensors`, which assigns samples to clusters.

Format 1 also had `centres`, the mean feature of each cluster.
"""

from typing import Any


def from_1(arrays: dict[str, Any]) -> dict[str, Any]:
    """Upgrade from format 1: drop the array `centres`."""
    return {name: array for name, array in arrays.items() if name != "centres"}
