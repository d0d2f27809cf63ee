"""The actions that the launcher's state machine returns for `launcher.driver` to execute."""

from __future__ import annotations

from dataclasses import dataclass, field

from decent.worker import Span


@dataclass(frozen=True)
class Say:
    """An action that tells the driver to print a line for the user."""

    text: str


@dataclass(frozen=True)
class Claim:
    """Reserve these worker numbers at the servers, and pass the result to `Machine.on_claim`."""

    workers: tuple[int, ...]


@dataclass(frozen=True)
class SetAside:
    """An action that archives a worker's files, because another machine runs that worker now."""

    worker: int


@dataclass(frozen=True)
class KeepModel:
    """An action that backs up the saved model before the next start overwrites it."""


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
