"""The worker id and run settings that are passed to a new worker process."""

from pathlib import Path
from typing import TypedDict

from decent.config import Config
from decent.files.records import PartLimits
from decent.worker import CheckpointSpan


class WorkerAssignment(TypedDict, total=False):
    """The settings that are passed to a new worker process, from which it builds its `World`."""

    me: int
    n: int
    run: str
    folder: Path
    config: Config
    origin_s: float
    span: CheckpointSpan | None
    here: tuple[int, ...]
    first_phase: int
    rejoins: bool
    returns: bool
    limits: PartLimits
    secret: str
