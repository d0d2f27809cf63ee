"""A worker's hidden folder, which has its script's files below their absolute paths."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path


def hidden_path(root: str, real: str) -> str:
    """Return the place in the folder `root` for the absolute path `real`."""
    return os.path.join(root, real.replace(":", "", os.name == "nt").lstrip(os.sep))


def clear(root: Path) -> None:
    """Delete the folder. Its content may come from anyone, and must not be left for `reveal`."""
    if root.is_symlink():
        root.unlink()
    elif root.exists():
        shutil.rmtree(root)


def reveal(root: Path, is_wanted: Callable[[Path], bool] = lambda real: True) -> int:
    """Move files from `root` to the paths that the script has asked for, and count them.

    An empty file replaces none: the script may write to it only in its main process.
    """
    count = 0
    for file in [*root.rglob("*")]:
        parts = file.relative_to(root).parts
        real = Path(f"{parts[0]}:\\", *parts[1:]) if os.name == "nt" else Path("/", *parts)
        if file.is_file() and is_wanted(real) and (file.stat().st_size or not real.exists()):
            real.parent.mkdir(parents=True, exist_ok=True)
            shutil.move(file, real)
            count += 1
    return count
