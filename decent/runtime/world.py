"""Which worker of a run this process is, and its share of a data set.

`decent launch` sets the `World` of each worker that it starts. Otherwise it follows from the
environment variables of torchrun, or from a process group of torch.distributed. Without these a
script is a run of one worker.
"""

import os
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

from decent.config import Config
from decent.errors import ConfigError
from decent.files.records import PartLimits, WorkerStatus
from decent.files.run_folder import RunFolder
from decent.merge import Merge, are_workers_independent
from decent.runtime.data.readers import Readers
from decent.runtime.shared.processes import StopSignalHandler
from decent.schedule import Schedule
from decent.system.locks import FamilyLock
from decent.topology import Topology
from decent.worker import CheckpointSpan

RENDEZVOUS = "DECENT_RENDEZVOUS"
"""the environment variable that tells `decent worker` where the others meet"""


@dataclass
class Phase:
    """One of the trainings that a script runs in sequence, each with its own `Gossip` object."""

    number: int
    """counted from 1"""
    ended: bool = False
    """whether the `Gossip` is closed, and its models were merged or are kept apart"""


@dataclass(frozen=True)
class World:
    """The context of this process in a run: its worker id `me` of `n`, folder and configuration."""

    me: int = 0
    n: int = 0
    """the run's workers at its start; later ones have `me` ≥ `n`; 0: see the configuration"""
    run: str = "alone"
    folder: Path | None = None
    config: Config = field(default_factory=Config)
    report: Callable[[WorkerStatus], None] = lambda status: None
    """sends a status to the launcher (see `Gossip`)"""
    wait_for_start: Callable[[Callable[[], object]], None] = lambda meanwhile: None
    """waits until all workers can begin, and calls its argument meanwhile"""
    origin_s: float = field(default_factory=time.perf_counter)
    """the monotonic time that is 0 in traces"""
    span: CheckpointSpan | None = None
    """the checkpoint from which this worker resumes"""
    rejoins: bool = False
    """whether it was started again while the other workers continue"""
    returns: bool = False
    """whether it will be started again if it fails"""
    here: tuple[int, ...] = ()
    """the workers that use the same folder; empty: all"""
    stop: StopSignalHandler = field(default_factory=StopSignalHandler)
    phase: int = 1
    """the number of the script's training to which this belongs"""
    first_phase: int = 1
    """the training with which this process begins; the script only passes through earlier ones"""
    phases: list[Phase] = field(default_factory=list)
    """an entry for each Gossip that was created"""
    readers: Readers = field(default_factory=Readers)
    """where the script is in its data"""
    lock: FamilyLock | None = None
    """the lock on this worker's files, which its communicator has to hold too"""
    rank: int = 0
    """the number of this process among those that train the worker (see `worker_group`)"""
    before_gossip: Callable[[World], None] = lambda world: None
    """is called before a Gossip is created"""
    may_train: Callable[[], bool] = lambda: True
    """returns False in a child process of a script that has begun to train by itself"""
    on_own_gossip: list[Callable[[], None]] = field(default_factory=list)
    """are called before that, if the script itself creates it"""
    asked_for_rank: list[str] = field(default_factory=list)
    """the ways in which a script without a Gossip has asked which worker it is"""
    noised_by: list[str] = field(default_factory=list)
    """the libraries that make its steps differentially private"""
    training_data: Callable[[], list[Any]] = list
    """returns the data sets that such a script trains on now"""
    whole_because: str = ""
    """a reason to give such a script whole batches"""
    is_attached: bool = False
    """whether this belongs to the Gossip that decent has created for such a script"""
    first_step: int = 0
    """then the step of a checkpoint that the script has loaded by itself"""
    limits: PartLimits = field(default_factory=lambda: PartLimits())
    """of such a script's parts, as earlier processes of this worker have found them"""
    secret: str = field(default="", repr=False)
    """with private data, it seeds the script in place of the run's seed, and is never sent"""
    shared_devices: set[str] = field(default_factory=set)
    """the types of device of which this worker would have more if it were alone"""

    def __post_init__(self) -> None:
        object.__setattr__(self, "n", self.n or self.config.workers or 1)

    @property
    def ranks(self) -> int:
        """The number of processes that train each worker together."""
        return self.config.runtime.gpus_per_worker if self.config.script.is_set else 1

    @property
    def has_privacy(self) -> bool:
        """True under differential privacy. Peers then learn nothing that has no noise."""
        return bool(self.noised_by)

    @property
    def is_site(self) -> bool:
        """True if this worker's script trains on private data, together with others."""
        config = self.config
        return config.has_sites and config.script.is_set and not config.apart

    @property
    def steps(self) -> int | None:
        """The planned number of local steps, if the configuration of a script has it."""
        return self.config.planned if self.config.script.is_set else None

    @property
    def can_resume(self) -> bool:
        """False in a later training of a script with a Gossip, which cannot skip earlier ones."""
        return self.phase == 1 or self.is_attached

    @property
    def is_training(self) -> bool:
        """True from the creation of a Gossip until it is merged and closed."""
        return bool(self.phases) and not self.phases[-1].ended

    def asked_to_leave(self) -> bool:
        """Return whether `decent leave` has asked this worker to leave the run. Each request counts
        once."""
        return self.folder is not None and _take_request(
            RunFolder(self.folder).worker(self.me).leave
        )

    def asked_to_finish(self) -> bool:
        """Return whether `decent finish` has asked to end the run. Each request counts once."""
        return self.folder is not None and _take_request(
            RunFolder(self.folder).worker(self.me).finish
        )

    def add_gossip(self) -> Phase:
        """Register a new `Gossip` object, and return the training phase that it starts.

        Raises ConfigError if the run has another that has not ended, because peers, files and the
        summary know one model for each worker at a time.
        """
        if not self.may_train():
            raise ConfigError(
                f"a child process of worker {self.me} cannot create a Gossip, because that worker "
                "trains in its own process",
                remedy="create each Gossip in the script's own process, or all in its children",
            )
        for call in () if self.is_attached else self.on_own_gossip:
            call()
        self.before_gossip(self)
        if self.folder is not None and self.phases:
            if self.is_training:
                raise ConfigError(
                    f"cannot create a second Gossip in worker {self.me} of a run before the first "
                    "has ended",
                    remedy="to train several models in turn, call merge() and close() of the first "
                    "one; to train them together, put them into one nn.ModuleDict",
                )
            if self.config.runtime.record:
                raise ConfigError(
                    "a run that is recorded can have only one Gossip for each worker",
                    remedy="launch it without --record",
                )
        self.phases.append(Phase(len(self.phases) + 1))
        return self.phases[-1]

    @cached_property
    def is_baseline(self) -> bool:
        """Whether this worker trains alone, only to be compared with a run (`--compare`)."""
        return self.folder is not None and RunFolder(self.folder).baseline.exists()

    @cached_property
    def is_simulated(self) -> bool:
        """Whether this worker's script is simulated: it plays a machine behind modelled links."""
        return self.folder is not None and RunFolder(self.folder).simulated.exists()

    @property
    def is_trial(self) -> bool:
        """True for both of these. Such a worker keeps its files to itself, and uploads nothing."""
        return self.is_baseline or self.is_simulated

    def trains_in_isolation(self, merge: Merge, schedule: Schedule) -> bool:
        """Return whether this worker trains without peers.

        Raises ConfigError if the launcher was told otherwise.
        """
        apart = self.is_baseline or are_workers_independent(merge, schedule)
        if self.folder is not None and apart != self.config.apart:
            raise ConfigError(
                f"merge is {merge.name!r} in the script, but {self.config.merge.name!r} in the run",
                remedy='use "apart" for both or for neither: '
                "decent launch --set merge=apart --set schedule=never",
            )
        return apart


def _take_request(request: Path) -> bool:
    """Remove the file of a request, and return whether it existed."""
    asked = request.exists()
    if asked:
        request.unlink(missing_ok=True)
    return asked


_current: World | None = None


def set_current(world: World | None) -> None:
    """Set the `World` of this process."""
    global _current
    _current = world


def here() -> World:
    """Return this process's worker id and run context, also before any `Gossip` is created.

    It is worker `me` of `n`. `folder` is the run's folder, or None if `decent launch` has not
    started this process.
    """
    if _current is not None:
        return _current
    group = _process_group()
    if group is not None:
        return World(*group)
    rank = _environment_number("RANK")
    size = _environment_number("WORLD_SIZE")
    return World(rank, size) if rank < size else World(0, 1)


def _environment_number(name: str) -> int:
    """Return the value of an environment variable; 0 if it is not a number."""
    text = os.environ.get(name, "")
    return int(text) if text.isdecimal() else 0


def _process_group() -> tuple[int, int] | None:
    """Return rank and size in the process group of torch.distributed, if there is one."""
    distributed = sys.modules.get("torch.distributed")
    if distributed is None or not (distributed.is_available() and distributed.is_initialized()):
        return None
    return distributed.get_rank(), distributed.get_world_size()


def resolve(
    world: World | None, topology: Topology | None, steps: int | None
) -> tuple[World, Topology]:
    """Return the `World` and the topology for a new Gossip, with defaults for those not given.

    Raises ConfigError for a run of several workers that was not launched.
    """
    if not isinstance(topology, Topology | None):
        raise ConfigError(
            f"the topology of a Gossip is a {type(topology).__name__}, and not a Topology",
            remedy="make one with decent.topology.family, load, from_networkx or from_matrix",
        )
    known = world or _current
    found = known or here()
    check_group(found)
    if known is None and RENDEZVOUS in os.environ:
        raise ConfigError(
            f"{RENDEZVOUS} is set, but this script was not launched as a worker",
            remedy="start it with: decent worker SCRIPT.py",
        )
    if known is None and topology is not None and topology.n > 1:
        raise ConfigError(
            f"the topology has {topology.n} workers, but this script was not launched by decent",
            remedy=f"start it with: decent launch -n {topology.n} SCRIPT.py",
        )
    if topology is None:
        topology = known.config.make_topology(steps) if known else Topology(1, (), ())
    return found, topology


def check_group(world: World) -> None:
    """Raise ConfigError if a process group exists where none may be, or is missing."""
    group = _process_group()
    size = 1 if group is None else group[1]
    if world.ranks > 1:
        return  # `worker_group` checks it
    if world.folder is not None and size > 1:
        raise ConfigError(
            f"the script has a torch.distributed process group of size {size}, so all workers "
            "would wait for each other and average their gradients",
            remedy="do not create one. If a library creates it because RANK is set, use "
            "decent launch --set runtime.ranks=false",
        )
    if world.folder is None and world.n > size:
        raise ConfigError(
            f"WORLD_SIZE = {world.n}, but torch.distributed is not initialised, so there is no "
            "process group to merge over",
            remedy="call torch.distributed.init_process_group() before Gossip, or start the script "
            "with decent launch",
        )
