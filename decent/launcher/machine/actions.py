"""The actions that the launcher's state machine returns for `launcher.driver` to execute."""

from __future__ import annotations

from dataclasses import dataclass, field

from decent.worker import Span


@dataclass(frozen=True)
class Say:
    """Show a line to the user."""

    text: str


@dataclass(frozen=True)
class Claim:
    """Reserve these worker numbers at the servers, and pass the result to `Machine.on_claim`."""

    workers: tuple[int, ...]


@dataclass(frozen=True)
class SetAside:
    """Move the files of this worker out of the way, because another machine runs it now."""

    worker: int


@dataclass(frozen=True)
class KeepModel:
    """Keep a copy of the stored model, because the next start replaces it."""


@dataclass(frozen=True)
class Start:
    """Call `Machine.on_start`, and start this machine's workers under the run name `run`.

    They resume at their checkpoints `spans`, or read the model of the generation that the machine
    with the id `follows` is in. With neither, they start from scratch.
    """

    run: str
    spans: dict[int, Span] = field(default_factory=dict)
    follows: str = ""


@dataclass(frozen=True)
class Finish:
    """End the training of the workers with a merge, as `decent finish` does."""


Action = Say | Claim | SetAside | KeepModel | Start | Finish
