"""Import optional packages, and check a model's path before they load it."""

from __future__ import annotations

from pathlib import Path

from decent.extras import import_extra as import_extra


def check_model_path(path: str) -> None:
    """Check that `path` is a folder or has the form OWNER/NAME, before a hub is asked for it.

    Raises ValueError otherwise.
    """
    if not Path(path).is_dir() and path.count("/") != 1:
        raise ValueError("there is no such folder")
