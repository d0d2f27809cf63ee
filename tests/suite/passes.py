"""tests/passed.json: with which files each part of the tests has last passed.

A fresh clone has no commit to compare with, so the file has digests.
"""

from __future__ import annotations

import fcntl
import json
import os
from dataclasses import asdict, dataclass
from pathlib import Path

RECORD = "tests/passed.json"


@dataclass(frozen=True)
class Pass:
    """The latest pass of a part. A default stands for what is not known."""

    digest: str = ""
    """of the part's own files (see `changes.files_of`)"""
    date: str = ""
    """in UTC, written so that it can be sorted"""
    minutes: float = 15.0
    loaded_digest: str = ""
    loaded: dict[str, str] | None = None
    """the modules that its processes have loaded: a folder → their names, with spaces between"""


def read_passes(root: Path) -> dict[str, Pass]:
    """Return the latest pass of each part, by its name."""
    file = root / RECORD
    stored = json.loads(file.read_text("utf-8")) if file.exists() else {}
    return {name: Pass(**values) for name, values in stored.items()}


def record_pass(name: str, latest: Pass, root: Path) -> None:
    """Record a pass of the part `name`. Several processes may do so at the same time."""
    file = root / RECORD
    lock = os.open(file.parent, os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        passes = read_passes(root) | {name: latest}
        stored = {name: asdict(each) for name, each in sorted(passes.items())}
        temporary = file.with_suffix(".tmp")
        temporary.write_text(json.dumps(stored, indent=2) + "\n", "utf-8")
        temporary.replace(file)
    finally:
        os.close(lock)
