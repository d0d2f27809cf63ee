"""Upgrade old versions of a simulation's `checkpoint.safetensors`.

Format 1 did not count means over all workers, since it had none. Format 2 did not record the
coordinates of the state.
"""

from typing import Any


def from_1(tensors: dict[str, Any]) -> dict[str, Any]:
    """Upgrade from format 1: add the counter of global averages, set to 0."""
    if "tally" not in tensors:
        return tensors
    return {"means": tensors["tally"].new_zeros(1), **tensors}


def from_2(tensors: dict[str, Any]) -> dict[str, Any]:
    """Upgrade from format 2: add an empty `basis`, since the state's basis was not recorded."""
    return {"basis": tensors["rows"].new_zeros(0, 0), **tensors}
