"""Upgrade old versions of `config.json`, which describes a network in an ensemble of experts.

Format 1 described a latent space by keys of its own, and a router that was trained on balanced
batches as a network `prior_corrected` around the trained one. Keys beginning with `_` were for
diffusers.
"""

from typing import Any


def from_1(data: dict[str, Any]) -> dict[str, Any]:
    """Upgrade from format 1: give latent spaces and routers the same keys as other networks."""
    data = {key: value for key, value in data.items() if not key.startswith("_")}
    if "data_shape" in data:
        return _upgrade_latent_record(data)
    if data.get("network") == "prior_corrected":
        inner: dict[str, Any] = data["options"]
        return data | inner
    return data


def _upgrade_latent_record(data: dict[str, Any]) -> dict[str, Any]:
    """Convert the format 1 configuration of a latent space (identity or PCA) to format 2."""
    size = None if data["kind"] == "none" else data["shape"][0]
    return {
        "network": "latent",
        "shape": data["data_shape"],
        "options": {"size": size},
        "digest": data["digest"],
    }
