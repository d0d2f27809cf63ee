"""Find unfinished expert and router checkpoints from the first release.

This version cannot continue them. It trains such a network from the start, with the same result.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path


def find_old_checkpoints(folder: Path, names: Iterable[str]) -> list[Path]:
    """Return the unfinished checkpoints of the networks called `names`."""
    paths = [folder / "training" / f"{name}.safetensors" for name in names]
    return [path for path in paths if path.is_file()]
