"""`partition.safetensors` of an ensemble: the cluster of each sample, and the centroids.

Format 1 also had `centres`, the mean feature of each cluster.
"""

from __future__ import annotations

from typing import Any


def from_1(arrays: dict[str, Any]) -> dict[str, Any]:
    """Remove the centres of the clusters."""
    return {name: array for name, array in arrays.items() if name != "centres"}
