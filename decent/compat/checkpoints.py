"""Find the checkpoints of earlier releases.

A worker lists its checkpoints in `workers/<id>/checkpoints.json`. Format 1 had no such file. In
format 2 it was the list of their spans alone.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import Any


def from_2(checkpoints: Any) -> Any:
    """Upgrade from format 2: wrap the bare list of checkpoints as `{"spans": …}`."""
    return {"spans": checkpoints} if isinstance(checkpoints, list) else checkpoints


def find_old_checkpoints(folder: Path, names: Iterable[str]) -> list[Path]:
    """Return the checkpoints that the first release has left of an ensemble's networks `names`.

    This version cannot continue them. It trains from the start, with the same result.
    """
    paths = [folder / "training" / f"{name}.safetensors" for name in names]
    return [path for path in paths if path.is_file()]
