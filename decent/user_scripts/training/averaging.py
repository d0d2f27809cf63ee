"""Decide when a script gets the model of all workers: at meetings, and in the final merge."""

import math
import sys
import time
from collections.abc import Sequence
from enum import Enum, auto

import torch
from torch import Tensor
from torch.optim import Optimizer

from decent.errors import RuntimeFault
from decent.files.worker_log import say
from decent.model.changes import Snapshot
from decent.runtime.world import World
from decent.user_scripts import limits
from decent.user_scripts.division.split import StepDivision
from decent.user_scripts.fast_forward.stages import FastForward
from decent.user_scripts.meetings import MeansOnDemand, ModelSyncPoints, pin_schedule_free_weights
from decent.user_scripts.own_steps import ScriptOptimizer
from decent.user_scripts.training.joining import RunLength
from decent.user_scripts.training.restores import RestoreDetector, Restores
from decent.user_scripts.training.timing import TrainingTimer

ROUND_STEPS = 50
"""A script that counts its steps is likely to save after a multiple of so many."""
NO_MODEL = (
    "it has come after the last step and did not get the model, so its script may not save one. "
    "The model is on the machines that trained"
)
SAVED_BEFORE = (
    "the script has saved a worker's own model, because the workers did not meet at that step. "
    "The merged model is in the run folder"
)


class TrainingStage(Enum):
    """How far a training is. It ends early if the run is over before the script's last step."""

    RUNNING = auto()
    ENDING_EARLY = auto()
    MERGED = auto()
    MERGED_EARLY = auto()


class ModelAveraging:
    """Leads the meetings and the merge of one training."""

    def __init__(
        self,
        world: World,
        division: StepDivision,
        optimizers: Sequence[Optimizer],
        fast_forward: FastForward,
        timer: TrainingTimer,
        length: RunLength,
    ) -> None:
        self.stage = TrainingStage.RUNNING
        self.merged_values: Snapshot | None = None
        """None before the merge, and if the script has ended with just its worker's last step"""
        self.has_trained = False
        """in any step"""
        self.is_saved = False
        """whether the script may have saved the model since the latest step"""
        self.has_lost_mean = False
        """whether its last save has waited in vain for the mean of all models"""
        self.meetings: ModelSyncPoints | None = None
        self._world = world
        self._division = division
        self._gossip = division.gossip
        self._chooser = division.chooser
        self._positions = division.chooser.positions
        self._model = division.model
        self._optimizers = optimizers
        self._fast_forward = fast_forward
        self._timer = timer
        self._length = length
        self._detector = RestoreDetector()
        session = self._gossip.peer_session
        common = session.common_model if session else None
        if common is not None and (common.keeps_common_model or self._gossip.keeps_in_step):
            kind = ModelSyncPoints if common.keeps_common_model else MeansOnDemand
            self.meetings = kind(
                common, self._model, optimizers, self._while_meeting, length.run_step
            )

    @property
    def is_merged(self) -> bool:
        return self.stage in (TrainingStage.MERGED, TrainingStage.MERGED_EARLY)

    def has_common_model(self) -> bool:
        """Return whether the script has the model that a merge would give now."""
        if self.is_merged or self._gossip.peer_session is None:
            return True
        return self.meetings is not None and self.meetings.is_common_model_intact()

    @property
    def may_meet(self) -> bool:
        """True unless this worker has ended, is about to stop, or is behind the run."""
        front = max(self._chooser.skips_to, self._positions.lead)
        is_behind = self._division.skips_current_step and self._positions.step < front
        return not (self._gossip.has_ended or is_behind or self._world.stop.asked)

    # meetings

    def flush(self) -> None:
        """Send the peers this worker's unsent changes, so that all can load the same model."""
        if self.meetings is not None and self.may_meet:
            with self._timer.waiting_for_peers():
                self._division.reports.exchange_before_meeting()
                self.meetings.flush()
            self._timer.overlap.on_interruption()

    def load_averaged_model(self, saves: bool, is_likely: bool = True) -> None:
        """Load the workers' averaged parameters before the script evaluates or saves the model."""
        self.is_saved |= saves
        self._meet(saves, is_likely)

    def meet_before_constraint(self, has_pass_ended: bool) -> None:
        """Meet now if the script constrains its weights next, and is then likely to save them."""
        if self.meetings is None or not self.meetings.is_constrained:
            return
        if isinstance(self._optimizers[0], ScriptOptimizer):  # whose changes are the steps
            return
        ends = self._division.loaders.last_step_of_pass, self._division.framework.planned
        is_last = has_pass_ended or any(self._positions.step >= end for end in ends if end)
        if is_last or self._positions.step % ROUND_STEPS == 0:
            self._meet(is_needed=is_last, is_likely=True)

    def _meet(self, is_needed: bool, is_likely: bool) -> None:
        if self.may_meet and self._is_too_late_for_model:
            try:
                self.merge()
            except RuntimeFault:  # which the script might catch, and save anyway
                limits.fail(self._world, NO_MODEL)
        elif self.meetings is not None and self.may_meet:
            with self._timer.waiting_for_peers():
                self._division.reports.exchange_before_meeting()
                self.meetings.sync_with_peers(is_needed, is_likely)
                if self.meetings.has_common_model and self._gossip.peer_session is not None:
                    self._gossip.peer_session.pool_norms()
            self._timer.overlap.on_interruption()

    @property
    def _is_too_late_for_model(self) -> bool:
        """True if this worker has come after the last step. Only the merge has its model."""
        session = self._gossip.peer_session
        if session is None or self.is_merged or self._fast_forward.is_active or self.has_trained:
            return False
        return not session.has_model or (self._world.rejoins and self._positions.have_all_ended)

    def _while_meeting(self) -> list[int]:
        """Keep the speed-up up to date, and return the peers that have yet to reach this step."""
        self._timer.show_speedup_if_due(time.perf_counter())
        site = self._gossip.site
        awaited = self._division.waits.poll_awaited_peers()
        return awaited if site is None or self._gossip.is_stopped else site.lagging()

    def end_pass_with_sites(self) -> None:
        """Let a site hand over its model in the ticks that are left of this pass."""
        site = self._gossip.site
        if site is None or self.meetings is None:
            return
        tick = site.tick
        with self._timer.waiting_for_peers():
            site.end_pass(self._positions.step, has_trained=self.may_meet)
        if site.tick > tick:
            self.meetings.after_step(self._positions.step)

    def follow_restore(self, begins_pass: bool) -> None:
        """Let all workers go on from the script's weights, if it has replaced them."""
        meetings = self.meetings
        session = self._gossip.peer_session
        if meetings is None or session is None or self.is_merged:
            return
        change = meetings.change_by_script(may_wait=begins_pass)
        if isinstance(self._optimizers[0], ScriptOptimizer) and change < math.inf:  # it is a step
            return
        is_restore = self._detector.is_restore(change, self._positions.step)
        if not is_restore or self._gossip.peers_with_other_data():
            return
        restores = Restores(session, self._division)
        positions = self._positions
        with self._timer.waiting_for_peers():
            if self._division.skips_current_step or positions.lead > positions.step + positions.far:
                restores.undo()
            else:
                restores.share(self._timer.pass_end if begins_pass else None)
        meetings.before_step()
        meetings.after_step(self._positions.step)
        self._timer.overlap.on_interruption()

    # the end

    def merge(self, stays_connected: bool = False) -> None:
        """Give the script the merged model, because its training has ended.

        If the worker `stays_connected`, the caller has to close `gossip`.
        """
        if self.is_merged:
            return
        self._fail_if_fast_forwarding()
        meetings = self.meetings
        if meetings is not None and meetings.has_common_model:
            if meetings.is_constrained:  # the script has it already, and has constrained it
                self.merge_without_loading([(p.dtype, p.device) for p in self._model.learnable])
                return
            with self._timer.waiting_for_peers():
                meetings.end()  # so the script keeps what it has tested and saved
        self._merge(stays_connected)
        self.merged_values = Snapshot(self._model.learnable, is_weak=True)
        pin_schedule_free_weights(self._optimizers)
        say(f"worker {self._world.me}: the script has the merged model from here on")

    def merge_without_loading(self, kinds: Sequence[tuple[torch.dtype, torch.device]] = ()) -> None:
        """Take part in the merge, but leave the script's model unchanged.

        It uses these dtypes and devices, or else those that the parameters had during training.
        """
        if self.is_merged or self._gossip.has_ended:
            return
        self._fail_if_fast_forwarding()
        learnable = self._model.learnable
        own = [each.data for each in learnable]
        has_own_model = self.meetings is None or self.meetings.has_missed_mean
        if self.is_saved and has_own_model and self._gossip.peer_session is not None:
            self._gossip.warn(SAVED_BEFORE)
            self.has_lost_mean = self.meetings is not None and self.meetings.has_common_model
        is_changed = self.meetings is not None and not self.meetings.is_model_unchanged()
        views: dict[int, Tensor] = {}
        on_host: dict[int, Tensor] = {}
        if self.meetings is not None and self._gossip.peer_session is not None:
            with self._timer.waiting_for_peers():
                self._division.reports.exchange(at_once=True)
                self.meetings.end()
            views = self._gossip.peer_session.own_parameters()
        for parameter, (dtype, device) in zip(learnable, kinds or self._model.kinds, strict=True):
            view = views.get(id(parameter))
            if view is not None and (view.dtype, view.device) == (dtype, device):
                parameter.data = view  # so the merge needs no further copy
            elif not parameter.is_cpu and (parameter.dtype, parameter.device) == (dtype, device):
                on_host[id(parameter)] = parameter.data.cpu()  # a second copy might not fit there
            else:
                parameter.data = parameter.data.to(device, dtype, copy=True)
        self._merge()
        self.merged_values = self.meetings.common_values if self.meetings else None
        if self.merged_values is None and is_changed:
            self.merged_values = Snapshot(learnable, is_weak=True)
        for parameter, values in zip(learnable, own, strict=True):
            if id(parameter) in on_host:
                values.copy_(on_host.pop(id(parameter)))
            parameter.data = values

    def _fail_if_fast_forwarding(self) -> None:
        """End this worker if its script ends its training too soon. The run goes on without it."""
        if self._fast_forward.is_active and self.stage is TrainingStage.RUNNING:
            limits.fail(self._world, self._fast_forward.describe_early_end())

    def _merge(self, stays_connected: bool = False) -> None:
        is_early = self.stage is TrainingStage.ENDING_EARLY
        self.stage = TrainingStage.MERGED_EARLY if is_early else TrainingStage.MERGED
        self._division.loaders.numbers.leave_pass(self._positions.step)
        self._timer.show_speedup(self._timer.stepped_s)
        start_s = time.perf_counter()
        if not is_early:
            self._gossip.note(stopped_by_script=True)
            self._length.check()
            self._chooser.end()
            self._division.reports.exchange(at_once=True)
        self._gossip.merge()
        self._timer.show_speedup(self._timer.stepped_s + time.perf_counter() - start_s)
        self._division.warn_after_merge()
        start_s = time.perf_counter()
        self._chooser.skips_to = sys.maxsize  # later steps do nothing
        if stays_connected:
            self._world.stop.patient = False  # no step follows that would look for a signal
        else:
            self._gossip.close()
        if self._timer.gain is not None:
            self._timer.gain = self._timer.gain.after_delay(time.perf_counter() - start_s)
