"""The session of a worker that exchanges parameters with peers, through a communicator process."""

import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, cast

import numpy as np
import torch
from torch.optim import Optimizer

from decent.dynamics import system_on, with_schedule
from decent.errors import ConfigError, ModelError
from decent.files.records import WorkerStatus
from decent.files.worker_log import say
from decent.learning import disagreement
from decent.learning.optimizer import check_step_size
from decent.learning.site_norms import SiteNorms, needs_site_norms
from decent.model.inventory import ParameterInventory
from decent.model.kept_weights import curvature_error
from decent.model.run_adapters import has_adapters
from decent.model.vector import Vector
from decent.runtime.shared import answers, commands
from decent.runtime.shared.communicator_process import CommunicatorProcess, CommunicatorSpec
from decent.runtime.shared.waiting import IF_STUCK
from decent.runtime.training_process import common_start
from decent.runtime.training_process.jobs.model import StoredModel
from decent.runtime.training_process.jobs.runner import JobRunner
from decent.runtime.training_process.optimizer_hooks import OptimizerHooks
from decent.runtime.training_process.session.alone import Session
from decent.runtime.training_process.session.common_model import CommonModelAccess
from decent.runtime.training_process.session.means import Means
from decent.runtime.training_process.session.reports import PeerReports
from decent.runtime.training_process.session.sites import SiteMemos
from decent.runtime.training_process.session.steps import StepEnd
from decent.runtime.world import World
from decent.schedule import Continuous
from decent.store import Parameters
from decent.transport import configured
from decent.worker import CheckpointSpan, Limits
from decent.worker.memos import ReceivedMemo

ANSWER_S = 30.0
"""how long the communicator may take to answer, beyond what it waits for itself"""
MANY_STEPS = 20
"""local steps after which a worker is expected to have changed its model"""


class PeerSession(Session):
    """The session of a worker that exchanges parameters with peers through a communicator.

    `spec` names the neighbours, and `steps` is the number of local steps done so far.

    `meanwhile` is called repeatedly while this process waits. Several processes that train one
    worker together have their own `parameters`.
    """

    joined = True
    reports: PeerReports

    def __init__(
        self,
        world: World,
        spec: CommunicatorSpec,
        inventory: ParameterInventory,
        optimizers: list[Optimizer],
        steps: int,
        meanwhile: Callable[[], None],
        parameters: Parameters | None = None,
    ) -> None:
        check_step_size(spec.dynamics, optimizers)
        for optimizer in optimizers:
            if isinstance(optimizer, torch.optim.LBFGS):
                raise curvature_error(optimizer)
        system = system_on(with_schedule(spec.dynamics, spec.schedule), spec.topology)
        if system.residual.any() and parameters is not None:
            raise ConfigError(
                f"dynamics {spec.dynamics.name!r} changes gradients, which is not possible if "
                "several processes train a worker",
                remedy="use other dynamics, such as a2cid2",
            )
        self._world = world
        self._model = inventory.model
        self._began_s = 0.0
        """when training began, in seconds of the trace"""
        self._first_step = steps
        """the local steps before it began in this process"""
        self.shared = shared = spec.shared_state()
        self._stored = model = StoredModel(inventory, optimizers, parameters)
        model.read_finite_into(shared.state[0])
        is_continuous = isinstance(spec.schedule, Continuous)
        # With the default method it is nearly the merged model, and a large one is slow to write.
        is_large = shared.state[0].nbytes > configured.WHOLE_MERGE_BYTES[False]
        self.saves_own_model = not (is_continuous and is_large)
        uses_writes = system.at_means or is_continuous
        if uses_writes and not spec.record:  # a replay could not repeat when they are seen
            model.watch_writes()

        # The communicator starts while the models are compared.
        undecided = replace(spec, adopts=None)
        self.communicator = CommunicatorProcess(undecided, shared, meanwhile, world.lock)
        try:
            is_one_pass = world.is_attached and len(optimizers) == 1
            self._jobs = JobRunner(spec, shared, self.communicator, model, is_one_pass)
            self._jobs.may_use_card = "needs_whole_card" not in world.limits
            self._hooks = OptimizerHooks(inventory, optimizers, self._jobs, not world.is_attached)
            comparison = common_start.compare_with_first_worker(
                world, inventory, disagreement.describe_setup(optimizers), shared, meanwhile
            )
            shared.state[1:] = spec.dynamics.initial(shared.state[0])[1:]
        except BaseException:
            self.communicator.close()
            raise
        self.warnings = [
            *comparison.warnings,
            *disagreement.find_outside_parameters(inventory, optimizers),
        ]
        """about ways in which the workers do not train the same"""
        self._spec = replace(spec, adopts=comparison.adopts)
        shared.begin(steps)
        self.communicator.send(commands.BeginTraining(comparison.adopts))
        self.communicator.run_jobs = self._jobs.serve
        self._jobs.begin()
        self.waits = self._jobs.times
        self.notes = self._hooks.notes
        common = shared, self.communicator, self._jobs
        self.step_end = StepEnd(world, self.limits, *common, self._hooks)
        self.common_model = CommonModelAccess(world, self._spec, *common, meanwhile)
        self._means = Means(world, shared, self.communicator)
        self.reports = PeerReports(shared, self.communicator)
        if world.config.work.data == "private":
            self.sites = sites = SiteMemos(spec, shared, self.communicator)
            if parameters is None and needs_site_norms(self._model, world.config):
                sites.norms = SiteNorms(self._model, sites.statistics, lambda: sites.share)
        self._hooks.register()

    def start(self) -> answers.CommunicatorReady:
        """Wait for the neighbours, and return the steps at which training begins.

        A worker that rejoins without a checkpoint takes them from a neighbour.
        """
        patience_s = self._spec.settings.limits.start_s + ANSWER_S
        if self._spec.rejoins or self._spec.adopts:  # a large model may take long to arrive
            patience_s = math.inf
        ready = self.communicator.wait_for(answers.CommunicatorReady, patience_s)
        self.has_model = ready.has_model
        self._began_s = self._now_s()
        self._first_step = ready.steps
        self.shared.begin(ready.steps)
        if self._spec.adopts:
            say(
                f"worker {self._world.me}: its initial parameters differed from worker 0's, which "
                'replace them (init = "own" keeps each worker\'s)'
            )
        return ready

    @property
    def lr_factor(self) -> float:
        return self._stored.store.rate_factor

    def tell_values(self, values: Mapping[str, float]) -> None:
        numbers = {name: float(value) for name, value in values.items()}
        self.communicator.try_send(commands.StepValues(numbers))

    def tell_plan(self, steps: int) -> None:
        if self._spec.settings.awaits_plan:
            self.communicator.send(commands.SetPlannedSteps(steps))

    def step(self, thorough: bool) -> None:
        self.common_model.restore_own_changes()
        self.step_end.run(thorough)
        if self.sites and self.sites.norms:
            self.sites.norms.after_tick()

    def pool_norms(self) -> None:
        """Give the norm layers of a site the statistics of all sites that have just met."""
        if self.sites and self.sites.norms:
            self.sites.norms.meet(abs(self.common_model.met_step), self.limits.silent_s)

    def sync(self) -> None:
        self._jobs.serve()

    def pause(self, seconds: float) -> None:
        self._jobs.pause(seconds)

    @property
    def uses_card_memory(self) -> bool:
        """Whether the exchange has arrays on the model's GPU."""
        return self._jobs.has_moved

    def run_jobs_if_aside(self) -> None:
        """Let the exchanges go on at any point of the script, if they do not use its model."""
        if self._stored.aside is not None:
            self._jobs.serve()

    def end_training(self) -> dict[str, Any]:
        steps = self.shared.steps - self._first_step
        self._stored.learnable.check()
        if not self.common_model.has_ended:
            self.common_model.restore_own_changes()
        elif self._stored.aside is not None:
            self._stored.load(self._stored.aside)
        if not self._stored.has_changed():
            is_expected = steps >= MANY_STEPS and self._world.config.script.is_set
            return {"unchanged": True} if is_expected else {}
        return {}

    def checkpoint_step(self, last: int, every: int) -> float:
        return self.shared.cut_step

    def checkpoint[T](
        self, copy: Callable[[], T], last: CheckpointSpan
    ) -> tuple[T, CheckpointSpan | None]:
        answer = self.communicator.ask(commands.TakeCheckpoint(), answers.Checkpoint, ANSWER_S)
        return copy(), answer.span

    def merge(self, weight: float, keep_own: Callable[[], None]) -> tuple[list[int], float]:
        self._hooks.check_trained()
        self.communicator.send(commands.LendBase())
        self._means.begin_merge(weight)
        self._stop_jobs()
        vector = self.shared.state[0]
        self._stored.load(vector)
        layout = self._stored.layout
        own = vector.copy() if has_adapters(layout) else vector
        keep_own()
        merge = self._means.end_merge()
        self._stored.load(self._with_adapters(layout, vector, own, merge.weight))
        return merge.among, merge.weight

    @contextmanager
    def averaged(self) -> Iterator[None]:
        if self._means.merged:  # the model is the mean of all
            yield
            return
        model = self._stored
        own = np.empty_like(self.shared.state[0])
        model.read_into(own)
        if model.aside is None:  # what peers change meanwhile comes with the next step
            model.set_aside()
            model.lent = own
        model.load(self.common_model.copy(self.reports.latest))
        try:
            yield
        finally:
            model.load(own)

    @property
    def limits(self) -> Limits:
        """The communicator's timeouts and sizes."""
        return self._spec.settings.limits

    @property
    def communicator_cpu_s(self) -> float:
        return self.shared.cpu_ms / 1000 + self.waits.total_s

    def exchange(
        self, outgoing: Mapping[int, bytes], senders: Sequence[int], label: int
    ) -> dict[int, bytes]:
        """Send a parcel to each peer in `outgoing`, and wait for one from each of the `senders`.

        Both ends of a parcel give the same `label`. Raises RuntimeFault if any peer is lost.
        """
        command = commands.ExchangeParcels(dict(outgoing), [*senders], label)
        answer = self.communicator.ask(command, answers.ReceivedParcels)
        if answer.parcels is None:
            while answer.parcels is None:
                doing = f"waiting for worker {' and '.join(map(str, answer.awaited))}"
                say(f"worker {self._world.me}: {doing}. {IF_STUCK}")
                self._world.report({"doing": doing})
                answer = self.communicator.wait_for(answers.ReceivedParcels)
            self._world.report({"doing": ""})
        return answer.parcels

    def send_memo(self, receivers: Sequence[int], name: int, content: bytes) -> None:
        """Send peers a memo, which may be lost."""
        self.communicator.send(commands.SendMemo([*receivers], name, content))

    def take_memos(self) -> list[ReceivedMemo]:
        """Return the peers' memos that have come since the last call."""
        return self.communicator.ask(commands.AskForMemos(), answers.ReceivedMemos).memos

    def own_parameters(self) -> dict[int, torch.Tensor]:
        """Return this worker's own values after `end_without_model`, by the parameter's `id`."""
        model = self._stored
        assert model.aside is not None
        views = model.layout.flat_views(model.aside)
        found = zip(model.learnable.ordered, views, model.layout.shapes, strict=True)
        return {id(each): torch.from_numpy(flat).view(shape) for each, flat, shape in found}

    def leave(self, within_s: float) -> list[int]:
        self.common_model.restore_own_changes()
        left = self.communicator.ask(commands.Leave(within_s), answers.Left, within_s + ANSWER_S)
        self._stop_jobs()
        return left.reached

    def remember_model(self) -> None: ...

    def restore_model(self) -> None:
        raise ModelError(
            "merge() was called with samples or batches after the end of the with block, which has "
            "merged already",
            remedy="call it in the last line of the block",
        )

    def mean(self, vector: Vector, weight: float) -> Vector:
        """Return the weighted mean over all merged workers, in two rounds.

        Messages have the precision of the model. The second round averages what was rounded off, so
        the error is relative to the differences between workers, not to the values themselves.
        """
        rough = self.low_precision_mean(vector, weight)
        rest = np.subtract(vector, rough, where=np.isfinite(rough), out=np.zeros_like(rough))
        return rough + self.low_precision_mean(rest, weight)

    def low_precision_mean(self, vector: Vector, weight: float) -> Vector:
        return self._means.mean(vector, weight)

    def check_complete_mean(self) -> None:
        self._means.check_complete_mean()

    def begin_measurements(self) -> None:
        self._means.begin_measurements()

    def status(self) -> WorkerStatus:
        counters = self.shared.counters()
        exchanges = round(counters["started"] + counters["answered"] + counters["means"])
        zero = time.time() - self._now_s()
        exchanged_at = {
            peer: round(zero + max(exchanged_s, self._began_s), 3)
            for peer, exchanged_s in self.shared.exchanged_s().items()
        }
        return {
            **cast(WorkerStatus, counters),
            "exchanges": exchanges,
            "exchanged_at": exchanged_at,
            "waited_s": self.waits.total_s,
            "unfinished_s": self.shared.unfinished_s(),
        }

    def _now_s(self) -> float:
        """Return the seconds since the run's trace began."""
        return time.perf_counter() - self._world.origin_s

    def close(self) -> dict[str, Any]:
        self._stop_jobs()
        if self.sites and self.sites.norms:
            self.sites.norms.close()
        return self.communicator.close()

    def _stop_jobs(self) -> None:
        self._hooks.close()
        self._jobs.close()
