"""Check a model's path before an optional package loads it."""

from pathlib import Path


def check_model_path(path: str) -> None:
    """Check that `path` is a folder or has the form OWNER/NAME, before a hub is asked for it.

    Raises ValueError otherwise.
    """
    if not Path(path).is_dir() and path.count("/") != 1:
        raise ValueError("there is no such folder")
