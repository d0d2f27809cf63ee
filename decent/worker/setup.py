"""The settings and tools that a worker gets at its start."""

from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Literal

from decent.schedule import Continuous, Schedule
from decent.worker.codes.codecs import Codec, Sign
from decent.worker.context import Context, Limits, LocalPeers, Record
from decent.worker.deferred import DeferredWork
from decent.worker.jobs import Store
from decent.worker.ledger.ledger import Ledger
from decent.worker.pace import StepClock

MethodName = Literal["all", "gossip", "whole models"]


@dataclass(frozen=True)
class RunSettings:
    """The settings that all workers of a run share."""

    run: str = ""
    """the name of the run; messages of other runs are refused"""
    digest: str = ""
    """identifies the layout of the model; peers with another layout are refused"""
    seed: int = 0
    steps: int | None = None
    """the planned number of local steps, if it is known"""
    awaits_plan: bool = False
    """whether the schedule begins only with `Worker.plan`"""
    limits: Limits = field(default_factory=Limits)
    codec: Codec = field(default_factory=Codec)
    """encodes the exchanges"""
    follow: bool = True
    """whether the momentum follows the achieved rates; if not, it uses the nominal ones, as in the
    papers"""
    lr_power: float = 0.0
    """how far the default method may raise the step size (see `learning.scaled_rates`)"""
    detects_drift: bool = False
    """whether the default method may begin to correct drift by itself"""
    first_step: int = 0
    """the step of the initial parameters. The default method takes those of the highest step"""
    merges_at_rest: bool = False
    """whether the drift reaches its limit before the final merge"""
    checkpoint_every: int = 0
    """the steps between checkpoints. One is also due when another worker has taken one"""
    heals: bool = False
    """whether the graph closes its gaps (see `topology.healing`)"""
    places: int = 0
    """the number of workers to which such a run can grow, if that is more than it begins with"""
    shares_progress: bool = False
    """whether each worker needs the progress of all others, and not only of its neighbours"""
    leaves_out_stale: bool = False
    """whether a model that is behind has the weight 0 (see `staleness`)"""
    shapes: tuple[tuple[int, ...], ...] = ()
    """of the tensors in the model, if they are known"""

    def method(self, schedule: Schedule) -> MethodName:
        """Name the way to average. Users may choose it by a schedule or a codec alone."""
        if isinstance(schedule, Continuous):
            return "all"
        return "gossip" if isinstance(self.codec, Sign) else "whole models"


@dataclass(frozen=True)
class Driver:
    """The clock, trace, store and ledger that a worker gets from the program that runs it."""

    epoch: int = 0
    """a number that increases whenever this worker starts again"""
    clock: StepClock = field(default_factory=StepClock)
    record: Record = lambda event: None
    guard: AbstractContextManager[object] = field(default_factory=nullcontext)
    """gives access to the state, and raises `ParametersLocked` while the optimizer uses it"""
    ledger: Ledger | None = None
    """records every change of the state for an audit"""
    local_peers: LocalPeers = field(default_factory=LocalPeers)
    """gives access to peers on the same machine"""
    store: Store | None = None
    """runs each job at once, on row 0 of the state. Without it, the driver takes the jobs"""


def make_context(me: int, settings: RunSettings, driver: Driver) -> Context:
    """Return what the components of worker `me` share."""
    return Context(
        me,
        settings.run,
        driver.epoch,
        settings.limits,
        driver.clock,
        driver.record,
        driver.local_peers,
        deferred=DeferredWork(driver.guard),
    )
