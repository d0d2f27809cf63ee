"""What a process of a worker is told about its place in the run."""

from __future__ import annotations

from pathlib import Path
from typing import TypedDict

from decent.config import Config
from decent.worker import Span


class Assignment(TypedDict, total=False):
    """Fields of `World`, without those that only exist in the process itself."""

    me: int
    n: int
    run: str
    folder: Path
    config: Config
    origin_s: float
    span: Span | None
    here: tuple[int, ...]
    rejoins: bool
    returns: bool
    whole_because: str
