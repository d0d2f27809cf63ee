"""The actions that the launcher's state machine returns for `launcher.driver` to execute."""

from dataclasses import dataclass, field

from decent.worker import CheckpointSpan


@dataclass(frozen=True)
class PrintNotice:
    """An action that tells the driver to print a line for the user."""

    text: str


@dataclass(frozen=True)
class ClaimWorkers:
    """Reserve these worker numbers at the servers, then call `MachineLifecycle.on_claim`."""

    workers: tuple[int, ...]


@dataclass(frozen=True)
class SetAside:
    """An action that archives a worker's files, because another machine runs that worker now."""

    worker: int


@dataclass(frozen=True)
class KeepModel:
    """An action that backs up the saved model before the next start overwrites it."""


@dataclass(frozen=True)
class StartWorkers:
    """Call `MachineLifecycle.on_start`, and start this machine's workers under the run name `run`.

    They resume at their checkpoints `spans`, or read the model of the generation that the machine
    with the id `follows` is in. With neither, they start from scratch.
    """

    run: str
    spans: dict[int, CheckpointSpan] = field(default_factory=dict)
    follows: str = ""


@dataclass(frozen=True)
class FinishTraining:
    """End the training of the workers with a merge, as `decent finish` does."""


Action = PrintNotice | ClaimWorkers | SetAside | KeepModel | StartWorkers | FinishTraining
