"""The settings and the state of one worker during one training."""

import os
from collections import UserList
from collections.abc import Callable
from dataclasses import dataclass
from weakref import proxy

from torch.optim import Optimizer

from decent.learning import scaled_rates
from decent.learning.result import ResultWriter
from decent.learning.shared_moments import SharedMoments
from decent.merge import Merge
from decent.model.inventory import ParameterInventory
from decent.model.modules import unfrozen
from decent.runtime.training_process import seeding, tracker
from decent.runtime.training_process.checkpointer import Checkpointer
from decent.runtime.training_process.first_batch import FirstBatch
from decent.runtime.training_process.lifecycle.recorder import Recorder
from decent.runtime.training_process.method import ExchangeMethod
from decent.runtime.training_process.metrics import MetricsLog
from decent.runtime.training_process.progress import RunProgress
from decent.runtime.training_process.schedulers import Schedulers
from decent.runtime.training_process.session import Session
from decent.runtime.training_process.site import ENDED_BEFORE, SiteSteps
from decent.runtime.training_process.worker_group import process_group_of
from decent.runtime.world import World
from decent.schedule import Never
from decent.topology import Topology


@dataclass(frozen=True)
class WorkerSettings:
    """How a worker trains: the run's configuration, combined with the arguments of `Gossip`."""

    topology: Topology
    method: ExchangeMethod
    merge: Merge
    apart: bool
    """whether the workers train independently, and are never merged"""
    samples: int
    """this worker's weight, if the merge weighs by samples"""
    planned: int | None
    """the number of steps that is planned at the start"""
    batch_size: int
    """the samples in a step; 0 if that is not known"""

    @property
    def workers(self) -> int:
        """The number of workers that exchange parameters with each other."""
        return 1 if self.apart else self.topology.n


class WorkerState:
    """The model, optimizers, step counters, checkpoints and results of one worker.

    It begins without peers; `start.join_peers` replaces its `session`. `while_waiting` is called
    repeatedly whenever this process waits.
    """

    def __init__(
        self,
        world: World,
        settings: WorkerSettings,
        inventory: ParameterInventory,
        optimizers: list[Optimizer],
        while_waiting: Callable[[], None],
    ) -> None:
        self.world = world
        self.settings = settings
        self.inventory = inventory
        self.optimizers = optimizers
        self.lr_power = _choose_lr_power(world, settings, optimizers)
        self.pid = os.getpid()
        self.resumed = False
        self.has_stepped = False
        self.is_closed = False
        self.first_batch: FirstBatch | None = None
        """None before training and after the first step"""
        self.site: SiteSteps | None = None
        """None unless this worker has peers, and private data"""
        self.common_numbers: seeding.States | None = None
        """the state of the random generators that all workers had before the training"""

        planned = settings.planned
        self.group = process_group_of(world, inventory, optimizers)
        self.whole_model = self.group.whole_model(inventory.model)
        self.checkpointer = Checkpointer(
            world, settings.workers, inventory, self.group.whole_optimizers(optimizers)
        )
        self.schedulers = Schedulers(world.folder, world.me, optimizers)
        self.progress = RunProgress(
            world, planned, settings.batch_size, self.schedulers, while_waiting
        )
        self.progress.begin(self.checkpointer.steps, self.checkpointer.steps)
        self.learnable = [*inventory.learnable.values()]
        self._saved = UserList(self.learnable)  # the result outlives this state, the model must not
        self.result = ResultWriter(
            world.me,
            world.folder,
            planned,
            self.checkpointer.measured,
            proxy(self._saved),
            world.here,
            proxy(inventory.stored_once),
            world.is_attached,
        )
        self.metrics = MetricsLog(self.checkpointer.journal, planned, tracker.open_tracker(world))
        self.recorder = Recorder(world, self.metrics, self.result)
        uses_process_group = not settings.apart and settings.workers == 1 and world.ranks == 1
        self.session = Session(world, inventory.model, uses_process_group)
        self.progress.connect(self.session, is_shared=False)
        # Only rank 0 hears the sites, and a replay could not know when it did.
        shares_moments = (
            world.config.has_sites and world.ranks == 1 and not world.config.runtime.record
        )
        self.moments = SharedMoments(optimizers if shares_moments else [])
        if world.is_attached and not world.config.has_sites:
            self.rates = scaled_rates.ScaledRates(optimizers, keeps_decay=True)
        else:
            scaled = optimizers if self.lr_power or world.config.has_sites else []
            self.rates = scaled_rates.ScaledRates(scaled, self.progress.fraction_done)

    @property
    def is_training(self) -> bool:
        """True until this worker begins to merge, leaves the run, or is closed."""
        return self.result.ended == "training" and not self.is_closed

    def restore_checkpoint(self) -> None:
        """Load the checkpoint, if this process resumes from one."""
        self.checkpointer.restore()
        found = self.checkpointer.found
        if found and found.get("progress"):
            self.progress.restore(found["progress"])

    def save_own_model(self) -> None:
        with unfrozen(self.learnable):
            self.result.save_own_model(self.whole_model, self.progress.step)

    def merge_weight(self, samples: int | None = None) -> float:
        """Return this worker's weight in the means. `samples` replaces that of its settings.

        The worker weighs a site by its samples already, unless the sites only merge at the end.
        """
        settings = self.settings
        if samples is None:
            samples = self.progress.site.samples if self.progress.site else settings.samples
        if not self.world.config.has_sites or settings.workers == 1:
            return settings.merge.weight(samples)
        return float(samples or 1) if isinstance(settings.method.schedule, Never) else 1.0

    def end_step(self, thorough: bool) -> None:
        """Exchange the step that was counted last with the peers. See `Session.step`."""
        site = self.site
        if site is None or not self.is_training:
            self.end_first_batch()
            self.session.step(thorough)
            return
        if not site.has_begun:
            batches = self.first_batch.batches if self.first_batch else 0
            samples = batches * (self.settings.batch_size or 1)
            if self.settings.samples > 1:
                samples = self.settings.samples
            site.begin(self.progress.planned, batches, samples)
            self.session.tell_plan(round((self.progress.planned or 0) / site.pace))
        self.end_first_batch()
        self.rates.pace = site.pace
        site.step(thorough)
        self.progress.poll_end_of_run()
        if site.is_past_end and not self.progress.is_over:
            self.progress.is_over = self.progress.loop_stops_with_run
            if not site.has_warned:
                site.has_warned = True
                self.result.add_notice(ENDED_BEFORE.format(step=self.progress.step - 1))

    def end_first_batch(self) -> None:
        """Record a digest of the first batch in the result, and stop watching the batches."""
        if self.first_batch is not None:
            self.result.add_fields(first_batch=self.first_batch.close())
            self.first_batch = None

    def exchange_moments(self) -> None:
        """Let a site share the second moments of its optimizers, after a step."""
        sites = self.session.sites
        if sites is not None and self.is_training:
            sent_bytes = self.session.status()["bytes_sent"] / max(1, self.settings.workers - 1)
            self.moments.exchange(sites.statistics, sites.share, sent_bytes)

    def release_optimizers(self) -> None:
        """Let the optimizers make their own steps again."""
        self.rates.close()
        self.moments.close()

    def synchronise_group(self) -> None:
        """Pass rank 0's parameter changes, learning-rate factor and progress to the other ranks."""
        if self.group.is_first:
            is_out_of_step = self.site is not None and self.site.is_out_of_step
            self.group.lr_factor = 0.0 if is_out_of_step else self.session.lr_factor
            self.group.target = self.progress.target
            self.group.is_over = self.progress.is_over
            self.group.release_other_ranks()
        else:
            self.group.serve_rank_zero()
            self.progress.target = self.group.target
            self.progress.is_over = self.group.is_over
        self.rates.set_factor(self.group.lr_factor)


def _choose_lr_power(world: World, settings: WorkerSettings, optimizers: list[Optimizer]) -> float:
    """Return the exponent with which learning rates are scaled up; 0 if they stay as they are."""
    if settings.workers <= 1:
        return 0.0
    power = scaled_rates.joint_lr_scaling_power(settings.method.schedule, optimizers)
    if world.is_attached and power == 1 and not world.config.has_sites:
        return 0.0  # `user_scripts.step_size` has its own factor for Adam
    return power
