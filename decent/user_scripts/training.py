"""One training of a script that has no `Gossip`: its steps, this worker's part, and the merge.

A worker cannot leave out steps of the script's loop. In a step of which it has no part, the script
gets the smallest batch, and its optimizers do nothing. `catching_up` handles a long row of these.
"""

import math
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from msgspec.structs import replace
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.data import IterableDataset

from decent.errors import RuntimeFault
from decent.files.worker_log import say
from decent.learning.optimizer import parameter_groups
from decent.model.changes import Snapshot
from decent.model.modules import unfrozen
from decent.runtime.training_process.first_batch import batch_digest
from decent.runtime.training_process.schedulers import ObservedLength
from decent.runtime.world import World
from decent.system.resources import PageFaults, time_without_core_s
from decent.user_scripts import agreement, limits
from decent.user_scripts.choice import FrameworkInfo, SplitMode
from decent.user_scripts.division import LATE_LOADER, StepDivision
from decent.user_scripts.evaluation import DividedEvaluation
from decent.user_scripts.fast_forward.handover import NamedStates, State
from decent.user_scripts.fast_forward.repeats import RepeatedSteps
from decent.user_scripts.fast_forward.stages import CatchUp, ScriptRecord
from decent.user_scripts.gossip import AttachedGossip
from decent.user_scripts.loaders import LoaderTracker
from decent.user_scripts.losses import graph
from decent.user_scripts.meetings import (
    MeansOnDemand,
    ModelSyncPoints,
    pin_schedule_free_weights,
)
from decent.user_scripts.model import ScriptModel
from decent.user_scripts.overlap import SHORTEST_S, StepOverlap
from decent.user_scripts.own_steps import ScriptOptimizer
from decent.user_scripts.restores import RestoreDetector, Restores
from decent.user_scripts.step_size import BatchRateFactor, GradientNorm, OwnRule
from decent.worker.parts.chooser import DISTURBED, PartChooser, TimedStep
from decent.worker.parts.slices import NOTHING, WHOLE, BatchSlice
from decent.worker.parts.speedup import FIRST_TRIAL_S, Gain
from decent.worker.wire.messages import NOT_YET, Job, Offer, StepFacts, Tenure

SHOW_S = 0.5
"""between two estimates of the speed-up"""
LOOK_S = 0.05
"""While a worker catches up, it only counts its steps for so long, and then looks at the run."""
DIGEST_EVERY = 16
"""steps between two looks at the data of a script without a loader"""
ROUND_STEPS = 50
"""A script that counts its steps is likely to save after a multiple of so many."""
NO_MODEL = (
    "it has come after the last step and did not get the model, so its script may not save one. "
    "The model is on the machines that trained"
)
OTHER_LENGTH = (
    "the schedule of the exchanges expected {expected} steps, as the learning-rate scheduler does, "
    "but there were {steps}. If it depends on the progress, add --set steps={steps}"
)
SAVED_BEFORE = (
    "the script has saved a worker's own model, because the workers did not meet at that step. "
    "The merged model is in the run folder"
)


class ScriptTraining:
    """Trains `model` with the other workers, from the script's step `first_step` on.

    It is created in the first step of its `optimizers`, and returns when all workers can begin.
    If the run has ended this training before, with the state `last`, the script only repeats it.
    """

    def __init__(
        self,
        world: World,
        model: ScriptModel,
        optimizers: Sequence[Optimizer],
        loaders: LoaderTracker,
        framework: FrameworkInfo,
        first_step: int | None,
        record: ScriptRecord,
        last: State | None = None,
    ) -> None:
        self.model = model
        self.optimizers = [*optimizers]
        self.framework = framework
        self.is_merged = False
        self.is_over = False
        """whether it was merged before the script's last step; later steps do nothing"""
        self.merged_values: Snapshot | None = None
        """None before the merge, and if the script has ended with just its worker's last step"""
        self.is_saved = False
        """whether the script may have saved the model since the latest step"""
        self.has_lost_mean = False
        """whether its last save has waited in vain for the mean of all models"""
        self.gradient_factor = 1.0
        """makes up for accumulated batches that were left out"""
        self.gain: Gain | None = None
        """over this worker alone; None while it is not known"""
        self._world = world
        self._overlap = StepOverlap(model.learnable[0], is_alone=world.n == 1)
        self._loaders = loaders
        self._numbers = loaders.numbers
        self._norm: GradientNorm | None = None  # once the script clips
        self._own_rule = OwnRule(optimizers, isinstance(optimizers[0], ScriptOptimizer))
        self._data_digest = 0  # of a recent step without a loader
        self._has_trained = False  # in any step
        self._only_counts = False  # the present step
        self._own_batches = 1.0  # the share of the present step's batches
        self._slice = WHOLE  # of those
        self._pass_end = 0  # the step at which the latest pass is to end, if that is known
        self._detector = RestoreDetector()
        self._last = last
        self._record = record
        self._length: ObservedLength | None = None  # until the second step
        self._expected = 0  # the steps or ticks that it has given
        is_first = len(world.phases) + 1 == world.first_phase  # of this process
        is_late = (world.rejoins and is_first) or world.me >= world.n
        self._join(first_step, is_late)
        self.division = StepDivision(
            self.gossip, self._chooser, model, loaders, framework, self._job
        )
        self.division.has_other_batches = self._has_other_batches
        states = self.states = NamedStates(
            self.optimizers, model.modules, framework.named, record.held, framework.scaler
        )
        if len(world.phases) == 1:
            record.held.on_first_step(states.in_use)
        self.catch_up = CatchUp(self.gossip, self._chooser, self.division, states, record)
        if last is None:
            self.catch_up.begin_if_late(is_late)
        else:
            self.catch_up.begin_earlier_training(last)
        self.repeated = RepeatedSteps(model.learnable)
        self._step_size = BatchRateFactor(self.optimizers) if self.gossip.scales_rates else None
        self._meetings = None
        session = self.gossip.peer_session
        common = session.common_model if session else None
        if common is not None and (common.keeps_common_model or self.gossip.keeps_in_step):
            kind = ModelSyncPoints if common.keeps_common_model else MeansOnDemand
            self._meetings = kind(
                common, model, self.optimizers, self._while_meeting, self._run_step
            )
        self._computed_s = time.thread_time()  # before the training
        self._shown_s = 0.0
        self._first_step = self.step
        self._began_s = time.perf_counter()
        self._began_without_core_s = time_without_core_s()
        self._began_communicator_s = self.gossip.communicator_cpu_s()
        self._waited_s = 0.0  # for peers
        self._start_timing()
        self._numbers.enter_pass(self.step)

    def _join(self, first_step: int | None, is_late: bool) -> None:
        """Wait for the other workers, and find the step at which all begin to train."""
        world = self._world
        if world.n > 1:
            self.model.learnable[0].new_zeros(()).item()  # waits for a GPU, to time the first step
        now_s = time.perf_counter()
        first_s = now_s - (self._loaders.first_batch_s or now_s)
        offer = Offer(most=world.limits.get("most", 0), multiple=world.limits.get("multiple", 1))
        main = min(world.here, default=0)
        chooser = PartChooser(world.me, main, first_step or 0, first_s, offer, is_late)
        planned = self.framework.planned
        job = self._job = self._first_job(first_step)
        tenure = Tenure(since=NOT_YET) if is_late else chooser.tenure
        with _keeping_hyperparameters(self.optimizers), unfrozen(self.model.learnable):
            self.gossip = AttachedGossip(
                self.model.outline,
                self.optimizers,
                world,
                planned,
                first_step or 0,
                replace(chooser.report(), job=job, tenure=tenure),
            )
        self._chooser = chooser
        self._positions = chooser.positions
        if first_step is None:
            self._positions.step = self.gossip.checkpoint_step
        chooser.planned = planned or 0
        if self.gossip.peer_session is not None:
            self.gossip.wait_for_first_parts()
        others = self.gossip.jobs_at_start(is_late)
        agreement.check_data(world.me, job, others)
        self._has_other_batches = agreement.has_other_first_batch(job, others.values())
        if self.gossip.keeps_in_step:
            chooser.hear(self.gossip.peers(wait_s=None), time.perf_counter())
        # The script of a peer may have loaded a later checkpoint.
        claims = [each.part.claims for each in self._positions.peers.values() if not is_late]
        starts = [each[0].step for each in claims if each]
        chooser.skips_to = max(chooser.skips_to, self.gossip.checkpoint_step, *starts)
        self._site = self.gossip.site
        steps, samples = self._loaders.size_of_first_pass()
        if site := self._site:
            site.begin(planned or steps, samples)
            of_model = 0 if self.gossip.resumed else site.step_at(site.tick)  # that a peer has sent
            chooser.skips_to = max(chooser.skips_to, site.lead_step, of_model)
        if planned:
            self._tell_plan(planned)
        elif (session := self.gossip.peer_session) and world.steps:
            session.tell_plan(world.steps)  # which counts ticks already
        elif session and self.gossip.may_need_plan:
            self._length = ObservedLength(self.optimizers, steps)

    def _tell_plan(self, steps: int) -> int:
        """Let the schedule begin, for so many of the script's `steps`. Return their ticks."""
        ticks = round(steps / self._site.pace) if self._site else steps
        if session := self.gossip.peer_session:
            session.tell_plan(ticks)
        return ticks

    def _first_job(self, first_step: int | None) -> Job:
        """Return what the first step shows of the job. Private data get no digests."""
        current = self._loaders.current
        config = self._world.config
        if current is None:
            return Job()
        job = Job(current.source.size)
        if config.work.data != "auto" or config.apart:
            return job
        first_batch = current.first_digest if first_step == 0 else 0
        return job._replace(data=current.digest_of_data(), first_batch=first_batch)

    # this worker's part

    @property
    def step(self) -> int:
        """The steps that the script has made."""
        return self._positions.step

    def _run_step(self) -> int:
        return self._site.tick if self._site else self.step

    @property
    def is_catching_up(self) -> bool:
        """True while the script passes through steps that the run has made without it."""
        return self.catch_up.is_active

    @property
    def skips_current_step(self) -> bool:
        """True if this worker skips the current step, because it has no share of the batch."""
        return not self._chooser.share_at(self.step)

    @property
    def split_mode(self) -> SplitMode | None:
        """How workers divide a step: by samples, by batches or not at all; None if undecided."""
        return self.division.way

    def own_batches(self, count: int) -> range:
        """Return which of the `count` batches that the present step accumulates are this worker's.

        The framework leaves out the others. Gradients of these are scaled as if it had not.
        """
        own = range(count)
        if self.skips_current_step:
            own = own[-1:] if not self.framework.can_skip else own[:0]
        elif self.split_mode is SplitMode.ACCUMULATION:
            self._slice = self._chooser.slice_at(self.step)
            own = own[self._slice.to_indices(count)]
        self.gradient_factor = count / max(1, len(own))
        self._own_batches = len(own) / max(count, self.framework.accumulated)
        return own

    # what the loaders ask (see `loaders.TrainingPosition`)

    @property
    def mode(self) -> tuple[bool, ...]:
        return self.model.training_flags

    @property
    def place(self) -> tuple[int, int]:
        """(rank, workers) if each worker reads different whole batches; otherwise (0, 1)."""
        takes_other_samples = self.split_mode is SplitMode.NOTHING and not self.division.has_privacy
        return (
            (self._world.me, max(self._world.n, self._world.me + 1))
            if takes_other_samples
            else (0, 1)
        )

    def bounds_of_batch(self, step: int) -> BatchSlice:
        if self.split_mode is not SplitMode.BATCH:
            return WHOLE
        if self._is_step_of_checkpoint(step):
            return WHOLE
        if self.repeats(step):
            return NOTHING._replace(unit=self._chooser.offer.multiple)
        return self._chooser.slice_at(step)

    def repeats(self, step: int) -> bool:
        is_early = step < self.catch_up.goal and not self._is_step_of_checkpoint(step)
        return self.repeated.is_quick and is_early

    def _is_step_of_checkpoint(self, step: int) -> bool:
        """Return whether to compute `step` again: the script had not yet read its results."""
        is_last = step + 1 == self.gossip.checkpoint_step == self.catch_up.goal
        return is_last and self.is_catching_up and not self._chooser.offer.most

    def on_skipped_batches(self, count: int) -> None:
        if self.split_mode is SplitMode.BATCH and not self.is_merged:
            self.division.coverage.on_step(self.step, WHOLE, self._chooser.grid.items, count)
            self._positions.step += count
            self.before_step()
            self._advance_without_training()
            self.division.exchange(at_once=True)
            self.on_other_optimizer_step()

    def before_pass(self) -> None:
        if not self._loaders.is_in_pass:
            self._follow_restore(begins_pass=True)

    def on_pass_end(self, may_wait: bool) -> None:
        if not self._loaders.is_in_pass:
            self._record.on_test()
            if may_wait and not (self.framework.planned or self.is_merged):
                self._end_pass_with_sites()
            self.flush()
            if may_wait and not self._trains_alone:
                self.load_averaged_model(saves=False, is_likely=False)
            if self._only_counts:
                self._numbers.notice_use(self.step)
            self._numbers.leave_pass(self.step)

    def _end_pass_with_sites(self) -> None:
        if self._site is None or self._meetings is None:
            return
        tick = self._site.tick
        with self._timing_peer_wait():
            self._site.end_pass(self.step, has_trained=self._may_sync_model)
        if self._site.tick > tick:
            self._meetings.after_step(self.step)

    # the steps

    def on_loss(self, loss: Tensor) -> None:
        """Note the data of a step that has no loader, now and then, to compare them with peers."""
        is_due = self.step % DIGEST_EVERY == LATE_LOADER and self._positions.peers
        if is_due and not (self._loaders.training or self.division.has_privacy):
            self._data_digest = int(batch_digest(graph.saved_data(loss), 1024)[:8] or "0", 16)

    def after_backward(self) -> None:
        """Watch what the script does with its gradients, unless it leaves clipping to torch."""
        has_part = self.division.is_divided and self._world.n > 1 and not self.skips_current_step
        self._own_rule.after_backward(self.step, has_part and self._norm is None)

    def norm_factor(self, for_limit: bool) -> float:
        """Return how much larger the present gradient's norm is than that of the whole batch.

        A limit of the norm only allows for the workers whose models are mixed in time.
        """
        if not self.division.is_divided or self.skips_current_step:
            return 1.0
        self._norm = self._norm or GradientNorm(self.optimizers)
        current = self._loaders.current
        share = current.cut.size / current.cut.whole if current else 1.0
        share *= self._own_batches
        return self._norm.factor(self._mixed_share(share) if for_limit else share)

    def _mixed_share(self, share: float) -> float:
        """Return this worker's `share` of the samples whose noise is averaged in time."""
        session = self.gossip.peer_session
        return max(share, 1 / session.step_end.mixed_workers) if session else share

    def before_step(self) -> None:
        """Prepare the model for a step of an optimizer."""
        is_early = self.repeats(self.step + 1) and not self.is_over
        self._only_counts = is_early and time.perf_counter() < self._stepped_s + LOOK_S
        if self._only_counts:
            return
        if self._own_rule.is_nonlinear() and self._norm is None:
            self.division.stored.whole_because = "the script's own code rescales its gradients"
        self._follow_restore(begins_pass=False)
        if self._meetings is not None and not self.is_merged:
            self._meetings.before_step()

    def _follow_restore(self, begins_pass: bool) -> None:
        """Let all workers go on from the script's weights, if it has replaced them."""
        meetings = self._meetings
        session = self.gossip.peer_session
        if meetings is None or session is None or self.is_merged:
            return
        change = meetings.change_by_script(may_wait=begins_pass)
        if isinstance(self.optimizers[0], ScriptOptimizer) and change < math.inf:  # it is a step
            return
        if not self._detector.is_restore(change, self.step) or self.gossip.peers_with_other_data():
            return
        restores = Restores(self.gossip, session, self.division, self._positions)
        with self._timing_peer_wait():
            if self.skips_current_step or self._positions.lead > self.step + self._positions.far:
                restores.undo()
            else:
                restores.share(self._pass_end if begins_pass else None)
        meetings.before_step()
        meetings.after_step(self.step)
        self._overlap.on_interruption()

    def after_step(self, loss: Any) -> None:
        """Count a step of the script."""
        if self._length is not None and self.step > self._first_step:
            self._expected = self._tell_plan(self._length.steps())
            self._length = None
        if self.is_merged:
            self._loaders.on_step()
            return
        has_pass_ended = self._loaders.on_step()
        if self._only_counts:
            self._positions.step += 1
            if has_pass_ended:
                self.on_pass_end(may_wait=True)
            return
        has_trained = not self.skips_current_step
        share, loss = self._time_step(loss)
        self.gossip.recorder.on_step(self.step)
        self.gradient_factor = 1.0
        self.is_saved = False
        self.division.after_step()
        self.catch_up.record()
        self._numbers.notice_use(self.step)
        if has_trained:
            self._has_trained = True
            self._record_step()
            if self._norm is not None and share < 1:
                self._norm.on_step()
            self.gossip.count_step(self.step, loss, self._lr_factor(share or 1.0))
        else:
            self._advance_without_training(self._positions.lead)
        with self._timing_peer_wait():
            self._follow_catching_up()
            if self.division.follow_peers():  # a checkpoint meanwhile adds the peers' changes
                self._overlap.on_peer_wait()
        if self._meetings is not None:
            self._meetings.after_step(self.step)
        self._start_timing()
        if self._has_run_ended:
            self._end_early()
            return
        self._meet_before_constraint(has_pass_ended)
        if has_pass_ended:
            self.on_pass_end(may_wait=True)

    def secure_later_training(self) -> None:
        """Take a checkpoint at once if there are to be any, because the earlier ones are gone."""
        runtime = self._world.config.runtime
        if (runtime.checkpoint_every or runtime.checkpoint_s) and not self.is_merged:
            self.gossip.take_checkpoint()

    def _advance_without_training(self, lead: int = 0) -> None:
        step = max(self.step, self.gossip.checkpoint_step, lead)
        self.gossip.advance_without_training(step, takes_updates=not self.is_catching_up)

    def _follow_catching_up(self) -> None:
        if self._site is not None:
            self._chooser.skips_to = max(self._chooser.skips_to, self._site.lead_step)
        sources = self._loaders.training
        self.catch_up.after_step(any(isinstance(e.dataset, IterableDataset) for e in sources))
        if not self.is_catching_up:
            self.repeated.end()
        elif not self.repeated.is_on:
            has_own_steps = isinstance(self.optimizers[0], ScriptOptimizer)
            self.repeated.begin(not (has_own_steps or "repeats_fully" in self._world.limits))

    def _meet_before_constraint(self, has_pass_ended: bool) -> None:
        """Meet now if the script constrains its weights next, and is then likely to save them."""
        if self._meetings is None or not self._meetings.is_constrained:
            return
        if isinstance(self.optimizers[0], ScriptOptimizer):  # whose changes are the steps
            return
        ends = self._loaders.last_step_of_pass, self.framework.planned
        is_last = has_pass_ended or any(self.step >= end for end in ends if end)
        if is_last or self.step % ROUND_STEPS == 0:
            self._meet(is_needed=is_last, is_likely=True)

    def _record_step(self) -> None:
        """Note the rates for checkpoints, and what the workers compare of this step."""
        stored = self.division.stored
        rates = stored.rates = stored.state.rates if stored.state else []
        sources = self._loaders.training
        if self.division.is_divided:
            own = (
                sources[0].latest.bounds
                if self.split_mode is SplitMode.BATCH and sources
                else self._slice
            )
            self.division.coverage.on_step(self.step - 1, own, self._chooser.grid.items)
        batch = sources[0].latest.digest if sources else self._data_digest
        if not (self.division.has_privacy or self._world.config.has_sites):  # digests stay there
            rate = max(0.0, *rates)
            facts = StepFacts(self.step, batch, rate, self._numbers.digests, self._width)
            self.division.agreement.record(facts)

    @property
    def _width(self) -> int:
        """The values in each sample of the latest step; 1 unless its batches were divided."""
        if self.split_mode is not SplitMode.BATCH:
            return 1
        return sum(each.latest.width for each in self._loaders.training) or 1

    def on_other_optimizer_step(self) -> None:
        """Note a step of a further optimizer, which belongs to the step that was counted last."""
        if self._meetings is not None and not (self.is_merged or self._only_counts):
            self._meetings.after_step(self.step)

    def _start_timing(self) -> None:
        self._stepped_s = time.perf_counter()
        self._page_faults = PageFaults.so_far()
        self._without_core_s = time_without_core_s()

    def _time_step(self, loss: Tensor | None) -> tuple[float, float | None]:
        """Tell the chooser of a step. Return this worker's share of its samples, and the loss."""
        share = self._own_batches
        self._own_batches = 1.0
        cuts = [each.latest for each in self._loaders.training]
        timed = share
        if self.split_mode is SplitMode.BATCH:
            timed = cuts[0].share if share == 1 else 0.0  # other steps have left out batches
            share = cuts[0].share
        if self.is_catching_up:  # such a step says nothing of the machine's pace
            timed = 0.0
        takes_turns = self.split_mode is SplitMode.ACCUMULATION  # so sizes change in every step
        session = self.gossip.peer_session
        if session and session.step_end.waits_for_peers:
            self._overlap.on_peer_wait()
        number, is_own = self._overlap.end_step(loss, timed, self._stepped_s, takes_turns)
        if session and not takes_turns:
            session.step_end.overlap_s = self._overlap.saved_s
        now_s = time.perf_counter()
        took_s = now_s - self._stepped_s
        is_usual = all(each.is_usual for each in cuts)
        without_core_s = time_without_core_s() - self._without_core_s
        growing_s = PageFaults.so_far().growing_s(self._page_faults)
        step = TimedStep(timed, took_s, is_usual, is_own, without_core_s, self._width, growing_s)
        self._chooser.on_step(step, now_s)
        if self._overlap.is_on:
            self._chooser.expect_overlap()
        self._pass_end = self._loaders.last_step_of_pass
        self.gossip.show_epoch_end(0 if self.is_catching_up else self._pass_end)
        if now_s > self._shown_s + SHOW_S:
            self._show_speedup(now_s)
        return share, number

    def _show_speedup(self, now_s: float) -> None:
        """Report the speed-up, unless other workers or programs take a share of the device."""
        self._shown_s = now_s
        times_s = self._chooser.speedup.estimate(now_s, self.division.agreement.padding)
        took_s = max(1e-6, now_s - self._began_s)
        lost = self._lost_time(took_s)
        exchanging_s = self.gossip.communicator_cpu_s() - self._began_communicator_s
        if lost.get("busy cores", 0.0) - exchanging_s / took_s > DISTURBED:
            times_s = None  # other programs would also delay the script alone
        device = self.model.learnable[0].device.type
        if device in self._world.shared_devices and self.division.is_divided:
            computed_s = time.thread_time() - self._computed_s
            if device != "cpu" or computed_s > DISTURBED * took_s:
                times_s = None
                lost = {"shared device": 1.0}
        self.gain = None if times_s is None else Gain.at(now_s, *times_s)
        self.gossip.show_speedup(times_s, lost)

    def _lost_time(self, took_s: float) -> dict[str, float]:
        """Return the share of the training's time that each cause has cost."""
        if not self.division.is_divided:
            return {"whole batches": 1.0} if self.division.stored.whole_because else {}
        if took_s < FIRST_TRIAL_S:
            return {}
        times = self._chooser.times
        exchanging_s = self._meetings.exchanging_s if self._meetings else 0.0
        lost = {
            "busy cores": (time_without_core_s() - self._began_without_core_s) / took_s,
            "waiting": (self._waited_s - exchanging_s) / took_s,
            "pauses": (times.paused_s + exchanging_s) / took_s,
        }
        if (undivided := times.undivided_share()) is not None:
            lost["small batches"] = undivided * (1 - sum(lost.values()))
        return lost

    # the other workers

    def _lr_factor(self, share: float) -> float:
        """Return the next learning-rate multiplier, after a step on `share` of the batch."""
        if self._step_size is None:
            return self._lr_ratio()
        if self.split_mode is SplitMode.NOTHING:  # as under torchrun, the batch is that of all
            others = sum(each.trains for each in self._positions.peers.values())
            if not self.division.agreement.has_same_batches:
                share /= 1 + others if self.gossip.keeps_in_step else self._world.n
        else:
            share = self._mixed_share(share)
        self._step_size.on_step(share)
        return self._step_size.factor * self._lr_ratio()

    def _lr_ratio(self) -> float:
        """Return the factor that gives this worker the first one's rate, or the leading peer's."""
        own = self.division.stored.rates[0]
        if self.split_mode is SplitMode.NOTHING and self._positions.is_lagging and own:
            lead = max(self._positions.peers.values(), key=lambda each: each.step)
            return min(1.0, lead.part.rate / own)
        return self.division.agreement.rate_factor

    def mean_over_workers(self, value: float) -> float:
        """Return the workers' mean of a `value` from which the script decides something."""
        if not (self.gossip.keeps_in_step and self._may_sync_model and abs(value) < 1e300):
            return value
        if self.division.has_privacy or not self._positions.peers:
            return value
        with self._timing_peer_wait():
            return self.division.mean_over_workers(value)

    def may_wait_for(self, worker: int) -> bool:
        """Poll the peers, and return whether `worker` can still reach this point of the script."""
        self.gossip.poll_while_waiting()
        self.division.exchange()
        return not (self.gossip.keeps_in_step and self.gossip.is_peer_past(worker, self.step))

    @contextmanager
    def _timing_peer_wait(self) -> Iterator[None]:
        """Count the duration of the block as waiting for peers, and not as step time."""
        start_s = time.perf_counter()
        yield
        waited_s = time.perf_counter() - start_s
        self._stepped_s += waited_s
        if waited_s > SHORTEST_S:
            self._page_faults = PageFaults.so_far()
            self._without_core_s = time_without_core_s()
        if not self.skips_current_step:
            self._waited_s += waited_s

    # evaluations

    @property
    def part_of_evaluation(self) -> BatchSlice | None:
        """This worker's slice of an evaluation's batches; None if it computes all of them."""
        me = self._world.me
        sizes = self._chooser.latest_sizes
        is_private = self._world.config.work.data == "private"
        if is_private or not self.division.is_divided or me not in sizes or len(sizes) == 1:
            return None
        before = sum(size for worker, size in sizes.items() if worker < me)
        total = sum(sizes.values())
        return BatchSlice(before / total, (before + sizes[me]) / total)

    def begin_evaluation(self, label: str) -> DividedEvaluation:
        """Return an evaluation of the script's present model, together with the peers."""
        session = self.gossip.peer_session
        assert session is not None
        return DividedEvaluation(session, [*self._positions.peers], self.model.tensors, label)

    # meetings, and the end

    def has_common_model(self) -> bool:
        """Return whether the script has the model that a merge would give now."""
        if self.is_merged or self.gossip.peer_session is None:
            return True
        return self._meetings is not None and self._meetings.is_common_model_intact()

    @property
    def _trains_alone(self) -> bool:
        return self.division.is_divided and self._chooser.share_at(self.step - 1) == 1

    @property
    def _may_sync_model(self) -> bool:
        is_behind = self.skips_current_step and self.step < max(
            self._chooser.skips_to, self._positions.lead
        )
        return not (self.gossip.has_ended or is_behind or self._world.stop.asked)

    def flush(self) -> None:
        """Send the peers this worker's unsent changes, so that all can load the same model."""
        if self._meetings is not None and self._may_sync_model:
            with self._timing_peer_wait():
                self.division.exchange_before_meeting()
                self._meetings.flush()
            self._overlap.on_interruption()

    def load_averaged_model(self, saves: bool, is_likely: bool = True) -> None:
        """Load the workers' averaged parameters before the script evaluates or saves the model."""
        self.is_saved |= saves
        self._meet(saves, is_likely)

    @property
    def _is_too_late_for_model(self) -> bool:
        """True if this worker has come after the last step. Only the merge has its model."""
        session = self.gossip.peer_session
        if session is None or self.is_merged or self.is_catching_up or self._has_trained:
            return False
        return not session.has_model or (self._world.rejoins and self._positions.have_all_ended)

    def _while_meeting(self) -> list[int]:
        """Keep the speed-up up to date, and return the peers that have yet to reach this step."""
        if (now_s := time.perf_counter()) > self._shown_s + SHOW_S:
            self._show_speedup(now_s)
        awaited = self.division.poll_awaited_peers()
        return awaited if self._site is None or self.gossip.is_stopped else self._site.lagging()

    def _meet(self, is_needed: bool, is_likely: bool) -> None:
        if self._may_sync_model and self._is_too_late_for_model:
            try:
                self.merge()
            except RuntimeFault:  # which the script might catch, and save anyway
                limits.fail(self._world, NO_MODEL)
        elif self._meetings is not None and self._may_sync_model:
            with self._timing_peer_wait():
                self.division.exchange_before_meeting()
                self._meetings.sync_with_peers(is_needed, is_likely)
                if self._meetings.has_common_model and self.gossip.peer_session is not None:
                    self.gossip.peer_session.pool_norms()
            self._overlap.on_interruption()

    @property
    def _has_run_ended(self) -> bool:
        if self.gossip.is_stopped or self._chooser.is_too_late or self.catch_up.is_too_late:
            return True
        if self._last is not None:  # a framework's early stopping has no tests to go by
            return self.framework.can_skip and self.step >= self._last.step
        since = self._chooser.tenure.since
        return agreement.has_eldest_ended(self._world.me, since, self.step, self._positions.peers)

    def _end_early(self) -> None:
        """Do the final model merge before the script's last step, because the run is over.

        Raises SystemExit, for exit code 0, if the script's loop cannot be shortened.
        """
        self.is_over = True
        is_past_other_site = self._site is not None and self._site.is_past_end
        say(f"worker {self._world.me}: the run ends at step {self.gossip.steps}")
        self.gossip.advance_without_training(max(self.step, self._positions.lead))
        session = self.gossip.peer_session
        if session and self._meetings and self.division.is_divided and not self.gossip.is_stopped:
            # The others have saved their model.
            session.common_model.end_without_model(drops_rest=True)
        self.merge()
        self.gossip.show_catching_up("")
        self.repeated.begin(is_quick=False)  # each further pass still has one batch
        if not (self._loaders.training or self.framework.can_skip or is_past_other_site):
            say(f"worker {self._world.me}: the rest of the script is skipped")
            raise SystemExit(0)

    def merge(self, stays_connected: bool = False) -> None:
        """Give the script the merged model, because its training has ended.

        If the worker `stays_connected`, the caller has to close `gossip`.
        """
        if self.is_merged:
            return
        self._fail_if_catching_up()
        meetings = self._meetings
        if meetings is not None and meetings.has_common_model:
            if meetings.is_constrained:  # the script has it already, and has constrained it
                self.merge_without_loading([(p.dtype, p.device) for p in self.model.learnable])
                return
            with self._timing_peer_wait():
                meetings.end()  # so the script keeps what it has tested and saved
        self._merge(stays_connected)
        self.merged_values = Snapshot(self.model.learnable, is_weak=True)
        pin_schedule_free_weights(self.optimizers)
        say(f"worker {self._world.me}: the script has the merged model from here on")

    def merge_without_loading(self, kinds: Sequence[tuple[torch.dtype, torch.device]]) -> None:
        """Take part in the merge, but leave the script's model unchanged.

        `kinds` are the dtypes and devices that its parameters had during training.
        """
        if self.is_merged or self.gossip.has_ended:
            return
        self._fail_if_catching_up()
        learnable = self.model.learnable
        own = [each.data for each in learnable]
        has_own_model = self._meetings is None or self._meetings.has_missed_mean
        if self.is_saved and has_own_model and self.gossip.peer_session is not None:
            self.gossip.warn(SAVED_BEFORE)
            self.has_lost_mean = self._meetings is not None and self._meetings.has_common_model
        is_changed = self._meetings is not None and not self._meetings.is_model_unchanged()
        views: dict[int, Tensor] = {}
        on_host: dict[int, Tensor] = {}
        if self._meetings is not None and self.gossip.peer_session is not None:
            with self._timing_peer_wait():
                self.division.exchange(at_once=True)
                self._meetings.end()
            views = self.gossip.peer_session.shared_parameters()
        for parameter, (dtype, device) in zip(learnable, kinds, strict=True):
            view = views.get(id(parameter))
            if view is not None and (view.dtype, view.device) == (dtype, device):
                parameter.data = view  # the model only follows the vector, so it needs no copy
            elif not parameter.is_cpu and (parameter.dtype, parameter.device) == (dtype, device):
                on_host[id(parameter)] = parameter.data.cpu()  # a second copy might not fit there
            else:
                parameter.data = parameter.data.to(device, dtype, copy=True)
        self._merge()
        self.merged_values = self._meetings.common_values if self._meetings else None
        if self.merged_values is None and is_changed:
            self.merged_values = Snapshot(learnable, is_weak=True)
        for parameter, values in zip(learnable, own, strict=True):
            if id(parameter) in on_host:
                values.copy_(on_host.pop(id(parameter)))
            parameter.data = values

    def _fail_if_catching_up(self) -> None:
        """End this worker if its script ends its training too soon. The run goes on without it."""
        if self.is_catching_up and not self.is_over:
            limits.fail(self._world, self.catch_up.describe_early_end())

    def _check_length(self) -> None:
        steps = self._run_step()
        if self._expected and not math.isclose(steps, self._expected, rel_tol=0.1):
            self.gossip.warn(OTHER_LENGTH.format(expected=self._expected, steps=steps))

    def _merge(self, stays_connected: bool = False) -> None:
        self.is_merged = True
        self._numbers.leave_pass(self.step)
        self._show_speedup(self._stepped_s)
        start_s = time.perf_counter()
        if not self.is_over:
            self.gossip.note(stopped_by_script=True)
            self._check_length()
            self._chooser.end()
            self.division.exchange(at_once=True)
        self.gossip.merge()
        self._show_speedup(self._stepped_s + time.perf_counter() - start_s)
        self.division.warn_after_merge()
        start_s = time.perf_counter()
        self._chooser.skips_to = sys.maxsize  # later steps do nothing
        if stays_connected:
            self._world.stop.patient = False  # no step follows that would look for a signal
        else:
            self.gossip.close()
        if self.gain is not None:
            self.gain = self.gain.after_delay(time.perf_counter() - start_s)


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
