"""Connect a script to the other workers at its first step, and tell them how long it will train."""

import math
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from msgspec.structs import replace
from torch import Tensor
from torch.optim import Optimizer

from decent.config import Config
from decent.learning.optimizer import parameter_groups
from decent.model.modules import unfrozen
from decent.runtime.training_process.schedulers import ObservedLength
from decent.runtime.world import World
from decent.user_scripts import agreement
from decent.user_scripts.choice import FrameworkInfo
from decent.user_scripts.division.reports import PartReports
from decent.user_scripts.division.split import StepDivision
from decent.user_scripts.gossip import AttachedGossip
from decent.user_scripts.loaders.passes import LoaderPass, LoaderTracker
from decent.user_scripts.model import ScriptModel
from decent.worker.parts.chooser import PartChooser
from decent.worker.parts.positions import Positions
from decent.worker.wire.messages import NOT_YET, Job, Offer, Tenure

OTHER_LENGTH = (
    "the schedule of the exchanges expected {expected} steps, as the learning-rate scheduler does, "
    "but there were {steps}. If it depends on the progress, add --set steps={steps}"
)


class RunLength:
    """Tells the schedule of the exchanges how many steps there will be."""

    def __init__(self, gossip: AttachedGossip, positions: Positions) -> None:
        self.observed: ObservedLength | None = None
        """until the second step, if only the script's scheduler can show the length"""
        self._gossip = gossip
        self._positions = positions
        self._first_step = positions.step
        self._expected = 0  # the steps or ticks that `observed` has given

    def run_step(self) -> int:
        """Return the step that the workers count, which for a site is its tick."""
        return self._gossip.site.tick if self._gossip.site else self._positions.step

    def tell(self, steps: int) -> int:
        """Let the schedule begin, for so many of the script's `steps`. Return their ticks."""
        ticks = round(steps / self._gossip.site.pace) if self._gossip.site else steps
        if session := self._gossip.peer_session:
            session.tell_plan(ticks)
        return ticks

    def after_step(self) -> None:
        """Tell the length that was observed, if this is the second step."""
        if self.observed is not None and self._positions.step > self._first_step:
            self._expected = self.tell(self.observed.steps())
            self.observed = None

    def check(self) -> None:
        """Warn if the script has ended far from the length that was observed."""
        steps = self.run_step()
        if self._expected and not math.isclose(steps, self._expected, rel_tol=0.1):
            self._gossip.warn(OTHER_LENGTH.format(expected=self._expected, steps=steps))


def join(
    world: World,
    model: ScriptModel,
    optimizers: Sequence[Optimizer],
    loaders: LoaderTracker,
    framework: FrameworkInfo,
    first_step: int | None,
    is_late: bool,
) -> tuple[StepDivision, RunLength]:
    """Wait for the other workers, and find the step at which all begin to train."""
    if world.n > 1:
        model.learnable[0].new_zeros(()).item()  # waits for a GPU, to time the first step
    now_s = time.perf_counter()
    first_s = now_s - (loaders.beginning.first_batch_s or now_s)
    offer = Offer(most=world.limits.get("most", 0), multiple=world.limits.get("multiple", 1))
    main = min(world.here, default=0)
    chooser = PartChooser(world.me, main, first_step or 0, first_s, offer, is_late)
    planned = framework.planned
    job = _first_job(world.config, loaders.current, first_step)
    tenure = Tenure(since=NOT_YET) if is_late else chooser.tenure
    with _keeping_hyperparameters(optimizers), unfrozen(model.learnable):
        gossip = AttachedGossip(
            model.outline,
            optimizers,
            world,
            planned,
            first_step or 0,
            replace(chooser.report(), job=job, tenure=tenure),
        )
    if first_step is None:
        chooser.positions.step = gossip.checkpoint_step
    chooser.planned = planned or 0
    if gossip.peer_session is not None:
        gossip.wait_for_first_parts()
    others = gossip.jobs_at_start(is_late)
    agreement.check_data(world.me, job, others)
    if gossip.keeps_in_step:
        chooser.hear(gossip.peers(wait_s=None), time.perf_counter())
    # The script of a peer may have loaded a later checkpoint.
    claims = [each.part.claims for each in chooser.positions.peers.values() if not is_late]
    starts = [each[0].step for each in claims if each]
    chooser.skips_to = max(chooser.skips_to, gossip.checkpoint_step, *starts)
    steps, samples = loaders.size_of_first_pass()
    if site := gossip.site:
        site.begin(planned, steps, samples)
        of_model = 0 if gossip.resumed else site.step_at(site.tick)  # that a peer has sent
        chooser.skips_to = max(chooser.skips_to, site.lead_step, of_model)
    length = RunLength(gossip, chooser.positions)
    if planned:
        length.tell(planned)
    elif (session := gossip.peer_session) and world.steps:
        session.tell_plan(world.steps)  # which counts ticks already
    elif session and gossip.may_need_plan:
        length.observed = ObservedLength(optimizers, steps)
    reports = PartReports(gossip, chooser, loaders, job)
    reports.has_other_batches = agreement.has_other_first_batch(job, others.values())
    return StepDivision(gossip, chooser, reports, model, loaders, framework), length


def _first_job(config: Config, current: LoaderPass | None, first_step: int | None) -> Job:
    """Return what the first step shows of the job. Private data get no digests."""
    if current is None:
        return Job()
    job = Job(current.source.size)
    if config.work.data != "auto" or config.apart:
        return job
    data = current.order.digest_of_data(current.source.dataset)
    return job._replace(data=data, first_batch=current.cuts.first_digest if first_step == 0 else 0)


@contextmanager
def _keeping_hyperparameters(optimizers: Sequence[Optimizer]) -> Iterator[None]:
    """Preserve the optimizers' `lr`, `momentum` and `betas` while a checkpoint is restored.

    The script's schedulers start again at its first step.
    """
    before = [dict(group) for group in parameter_groups(optimizers)]
    yield
    for group, settings in zip(parameter_groups(optimizers), before, strict=True):
        for name in settings.keys() & {"lr", "momentum", "betas"}:
            if not isinstance(settings[name], Tensor):
                group[name] = settings[name]
