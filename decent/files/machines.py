"""The machines of a run, as each describes itself to the others, and their file, `machines.json`.

These descriptions come from other people. So their texts are made printable and short as soon as
they are read.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Literal

import msgspec

from decent import compat
from decent.errors import DamagedFile
from decent.files.run_folder import RunFolder
from decent.files.text_files import make_printable
from decent.files.writing import read_stored, write_atomic

Whole = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
State = Literal[
    "waiting",
    "starting",
    "ready",
    "training",
    "merging",
    "done",
    "left",
    "stopped",
    "failed",
    "silent",
    "lost",
    "removed",
]
ACTIVE = ("waiting", "starting", "ready", "training", "merging")
"""the states of a machine that takes part now"""
NAME_LENGTH = 32
TEXT_LENGTH = 300


class ParticipationSpan(msgspec.Struct):
    """A range of steps in which a machine took part in the run, and its state at the `end`."""

    first: Whole
    last: Whole
    end: State = "training"


class Machine(msgspec.Struct, kw_only=True):
    """The name, workers and state of a machine in a run, for display to users."""

    name: str
    workers: list[Whole] = []
    arguments: list[str] = []
    """the arguments of its script"""
    here: bool = False
    """whether it is the machine of this run folder"""
    state: State = "waiting"
    """the state that it reports, unless it is silent, lost or removed"""
    why: str = ""
    """why it has failed"""
    step: Whole = 0
    """the run's step there"""
    own_steps: Whole = 0
    """the steps that its workers have made, in all visits"""
    batch_size: Whole = 0
    """0 if it is not known"""
    extra_samples: Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)] = 0
    """its samples beyond `own_steps` times `batch_size`, if earlier batches had other sizes"""
    steps_per_s: float | None = None
    loss: float | None = None
    """the mean of its latest training losses"""
    visits: list[ParticipationSpan] = []
    forwards_port: bool = False
    """whether its router forwards a port to it"""

    def __post_init__(self) -> None:
        self.name = make_printable(self.name.replace("\t", " "))[:NAME_LENGTH]
        self.arguments = [make_printable(each)[:TEXT_LENGTH] for each in self.arguments]
        self.why = make_printable(self.why)[:TEXT_LENGTH]

    @property
    def label(self) -> str:
        """The machine's name with its workers, such as "berlin (worker 1)"."""
        if not self.workers:
            return self.name
        noun = "worker" if len(self.workers) == 1 else "workers"
        return f"{self.name} ({noun} {', '.join(map(str, self.workers))})"


class MembershipRecord(Machine, kw_only=True):
    """A machine's membership record, which it shares with the other machines of the run."""

    id: str
    """stays the same when it returns to its run folder"""
    version: Whole = 0
    """increases with each description"""
    run: str = ""
    """the name of the run in the messages of its workers"""
    phase: Whole = 1
    """which training of its script it has reached"""
    trained: Whole | None = None
    """the steps of training that its model has had, here and at others; None if it has no model"""
    first_cut: Whole | None = None
    """Until its workers train: the cut of the checkpoints that they start with, or 0 for none. None
    if they read another machine's model"""
    stored_run: str = ""
    """the name of the run in which its checkpoints were taken"""
    led: str = ""
    """the name of the latest generation that it has begun, alone or with others"""
    checkpoints: dict[int, list[tuple[Whole, Whole]]] = {}
    """each worker's recent checkpoints, until it trains again"""
    results: list[Whole] = []
    """the workers whose final results it has"""
    has_left: bool = False
    """whether this is its last message"""
    server: str = ""
    """the id of its rendezvous server"""
    addresses: list[str] = []
    """HOST:PORT at which that server may be reached"""
    documents: dict[str, str] = {}
    """the digests of the run's documents that it has stored at the servers, by name"""
    key: str = ""
    """its public key, for which the run's next key is encrypted (see `transport.keyring`)"""
    removed: list[str] = []
    """the ids of the machines that it has removed from the run"""
    losses: list[tuple[Whole, float]] = []
    """step and loss, as far as this folder has seen them"""
    milestones: list[tuple[Whole, Whole]] = []
    """some of its steps, with `trained` at each; only in its own folder"""

    def as_machine(self) -> Machine:
        """Return the fields that are shown to users, as a `Machine`."""
        return Machine(**{name: getattr(self, name) for name in Machine.__struct_fields__})


class _MachinesFile(msgspec.Struct):
    machines: list[MembershipRecord]


def read_machines(folder: Path) -> list[MembershipRecord]:
    """Return the machines of the run in a folder; none if it runs on one machine.

    A damaged file, as after a loss of power, counts as missing: the other machines have the same.
    """
    try:
        data = read_stored(RunFolder(folder).machines, "machines")
        found = msgspec.convert(data, _MachinesFile, str_keys=True)
    except OSError, DamagedFile, msgspec.ValidationError:
        return []
    return found.machines


def write_machines(folder: Path, members: Sequence[MembershipRecord]) -> None:
    """Write the machines of the run in a folder."""
    content = compat.add_format_number({"machines": members})
    write_atomic(RunFolder(folder).machines, msgspec.json.encode(content))
