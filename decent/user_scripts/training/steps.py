"""One training of a script that has no `Gossip`: its steps, this worker's part, and the merge.

A worker cannot leave out steps of the script's loop. In a step of which it has no part, the script
gets the smallest batch, and its optimizers do nothing. `fast_forward` handles a long row of these.
"""

import time
from collections.abc import Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer
from torch.utils.data import IterableDataset

from decent.files.worker_log import say
from decent.runtime.training_process.first_batch import batch_digest
from decent.runtime.world import World
from decent.user_scripts import agreement
from decent.user_scripts.choice import FrameworkInfo, SplitMode
from decent.user_scripts.division.split import LATE_LOADER
from decent.user_scripts.evaluation import DividedEvaluation
from decent.user_scripts.fast_forward.handover import NamedStates, State
from decent.user_scripts.fast_forward.repeats import RepeatedSteps
from decent.user_scripts.fast_forward.stages import FastForward, ScriptRecord
from decent.user_scripts.loaders.passes import LoaderTracker
from decent.user_scripts.losses import graph
from decent.user_scripts.model import ScriptModel
from decent.user_scripts.own_steps import ScriptOptimizer
from decent.user_scripts.step_size import OwnRule
from decent.user_scripts.training.averaging import ModelAveraging, TrainingStage
from decent.user_scripts.training.joining import join
from decent.user_scripts.training.overlap import StepOverlap
from decent.user_scripts.training.share import StepShare
from decent.user_scripts.training.timing import TrainingTimer
from decent.worker.parts.bounds import NOTHING, WHOLE, PartBounds
from decent.worker.wire.messages import StepFacts

LOOK_S = 0.05
"""While a worker fast-forwards, it only counts its steps for so long, and then looks at the run."""
DIGEST_EVERY = 16
"""steps between two looks at the data of a script without a loader"""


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
        self._world = world
        self._loaders = loaders
        self._framework = framework
        self._record = record
        self._last = last
        self._data_digest = 0  # of a recent step without a loader
        self._only_counts = False  # the present step
        overlap = StepOverlap(model.learnable[0], is_alone=world.n == 1)
        own_rule = OwnRule(optimizers, isinstance(optimizers[0], ScriptOptimizer))
        is_first = len(world.phases) + 1 == world.first_phase  # of this process
        is_late = (world.rejoins and is_first) or world.me >= world.n
        self.division, self._length = join(
            world, model, self.optimizers, loaders, framework, first_step, is_late
        )
        self.gossip = self.division.gossip
        self._chooser = self.division.chooser
        self._positions = self._chooser.positions
        states = NamedStates(
            self.optimizers, model.modules, framework.named, record.held, framework.scaler
        )
        if len(world.phases) == 1:
            record.held.on_first_step(states.in_use)
        self.fast_forward = FastForward(self.division, states, record)
        if last is None:
            self.fast_forward.begin_if_late(is_late)
        else:
            self.fast_forward.begin_earlier_training(last)
        self.repeated = RepeatedSteps(model.learnable)
        self.share = StepShare(world, self.division, self.optimizers, own_rule)
        self.timer = TrainingTimer(world, self.division, overlap)
        self.averaging = ModelAveraging(
            world, self.division, self.optimizers, self.fast_forward, self.timer, self._length
        )
        self._is_unsecured = len(world.phases) > world.first_phase  # see `secure_later_training`
        self.timer.begin(self.averaging.meetings)
        loaders.numbers.enter_pass(self.step)

    # what the loaders ask (see `TrainingPosition`)

    @property
    def step(self) -> int:
        """The steps that the script has made."""
        return self._positions.step

    @property
    def is_over(self) -> bool:
        """True if the run has ended before the script's last step. Later steps do nothing."""
        return self.averaging.stage in (TrainingStage.ENDING_EARLY, TrainingStage.MERGED_EARLY)

    @property
    def mode(self) -> tuple[bool, ...]:
        return self.model.training_flags

    @property
    def place(self) -> tuple[int, int]:
        """(rank, workers) if each worker reads different whole batches; otherwise (0, 1)."""
        if self.division.way is not SplitMode.NOTHING or self.division.has_privacy:
            return 0, 1
        return self._world.me, max(self._world.n, self._world.me + 1)

    def bounds_of_batch(self, step: int) -> PartBounds:
        if self.division.way is not SplitMode.BATCH:
            return WHOLE
        if self._is_step_of_checkpoint(step):
            return WHOLE
        if self.repeats(step):
            return NOTHING._replace(unit=self._chooser.offer.multiple)
        return self._chooser.bounds_at(step)

    def repeats(self, step: int) -> bool:
        is_early = step < self.fast_forward.goal and not self._is_step_of_checkpoint(step)
        return self.repeated.is_quick and is_early

    def _is_step_of_checkpoint(self, step: int) -> bool:
        """Return whether to compute `step` again: the script had not yet read its results."""
        is_last = step + 1 == self.gossip.checkpoint_step == self.fast_forward.goal
        return is_last and self.fast_forward.is_active and not self._chooser.offer.most

    def on_skipped_batches(self, count: int) -> None:
        if self.division.way is SplitMode.BATCH and not self.averaging.is_merged:
            reports = self.division.reports
            reports.coverage.on_step(self.step, WHOLE, self._chooser.grid.items, count)
            self._positions.step += count
            self.before_step()
            self._advance_without_training()
            reports.exchange(at_once=True)
            self.on_other_optimizer_step()

    def before_pass(self) -> None:
        if not self._loaders.is_in_pass:
            self.averaging.follow_restore(begins_pass=True)

    def on_pass_end(self, may_wait: bool) -> None:
        if not self._loaders.is_in_pass:
            self._record.on_test()
            if may_wait and not (self._framework.planned or self.averaging.is_merged):
                self.averaging.end_pass_with_sites()
            self.averaging.flush()
            if may_wait and not self._trains_alone:
                self.averaging.load_averaged_model(saves=False, is_likely=False)
            if self._only_counts:
                self._loaders.numbers.notice_use(self.step)
            self._loaders.numbers.leave_pass(self.step)

    @property
    def _trains_alone(self) -> bool:
        return self.division.is_divided and self._chooser.share_at(self.step - 1) == 1

    # the steps

    def on_loss(self, loss: Tensor) -> None:
        """Note the data of a step that has no loader, now and then, to compare them with peers."""
        is_due = self.step % DIGEST_EVERY == LATE_LOADER and self._positions.peers
        if is_due and not (self._loaders.training or self.division.has_privacy):
            self._data_digest = int(batch_digest(graph.saved_data(loss), 1024)[:8] or "0", 16)

    def before_step(self) -> None:
        """Prepare the model for a step of an optimizer."""
        is_early = self.repeats(self.step + 1) and not self.is_over
        self._only_counts = is_early and time.perf_counter() < self.timer.stepped_s + LOOK_S
        if self._only_counts:
            return
        self.share.before_step()
        self.averaging.follow_restore(begins_pass=False)
        if self.averaging.meetings is not None and not self.averaging.is_merged:
            self.averaging.meetings.before_step()

    def after_step(self, loss: Any) -> None:
        """Count a step of the script."""
        self._length.after_step()
        if self.averaging.is_merged:
            self._loaders.on_step()
            return
        has_pass_ended = self._loaders.on_step()
        if self._only_counts:
            self._positions.step += 1
            if has_pass_ended:
                self.on_pass_end(may_wait=True)
            return
        has_trained = not self.division.skips_current_step
        of_batches = self.share.of_batches
        self.share.of_batches = 1.0
        share, loss = self.timer.end_step(loss, of_batches, self.fast_forward.is_active)
        self.gossip.recorder.on_step(self.step)
        self.share.gradient_factor = 1.0
        self.averaging.is_saved = False
        self.division.after_step()
        self.fast_forward.record()
        self._loaders.numbers.notice_use(self.step)
        if has_trained:
            self.averaging.has_trained = True
            self._record_step()
            if self.share.norm is not None and share < 1:
                self.share.norm.on_step()
            self.gossip.count_step(self.step, loss, self.share.lr_factor(share or 1.0))
        else:
            self._advance_without_training(self._positions.lead)
        with self.timer.waiting_for_peers():
            self._follow_fast_forward()
            if self.division.follow_peers():  # a checkpoint meanwhile adds the peers' changes
                self.timer.overlap.on_peer_wait()
        if self.averaging.meetings is not None:
            self.averaging.meetings.after_step(self.step)
        self.timer.begin_step()
        if self._has_run_ended:
            self._end_early()
            return
        self.averaging.meet_before_constraint(has_pass_ended)
        if has_pass_ended:
            self.on_pass_end(may_wait=True)

    def secure_later_training(self) -> None:
        """Take the first checkpoint of a later training at once, because earlier ones are gone."""
        if not self._is_unsecured:
            return
        self._is_unsecured = False
        runtime = self._world.config.runtime
        if (runtime.checkpoint_every or runtime.checkpoint_s) and not self.averaging.is_merged:
            self.gossip.take_checkpoint()

    def _advance_without_training(self, lead: int = 0) -> None:
        step = max(self.step, self.gossip.checkpoint_step, lead)
        self.gossip.advance_without_training(step, takes_updates=not self.fast_forward.is_active)

    def _follow_fast_forward(self) -> None:
        if self.gossip.site is not None:
            self._chooser.skips_to = max(self._chooser.skips_to, self.gossip.site.lead_step)
        sources = self._loaders.training
        self.fast_forward.after_step(any(isinstance(e.dataset, IterableDataset) for e in sources))
        if not self.fast_forward.is_active:
            self.repeated.end()
        elif not self.repeated.is_on:
            has_own_steps = isinstance(self.optimizers[0], ScriptOptimizer)
            self.repeated.begin(not (has_own_steps or "repeats_fully" in self._world.limits))

    def _record_step(self) -> None:
        """Note the rates for checkpoints, and what the workers compare of this step."""
        reports = self.division.reports
        rates = reports.stored.state.rates if reports.stored.state else []
        reports.stored.rates = rates
        sources = self._loaders.training
        if self.division.is_divided:
            divides_batches = self.division.way is SplitMode.BATCH and sources
            own = sources[0].latest.bounds if divides_batches else self.share.part
            reports.coverage.on_step(self.step - 1, own, self._chooser.grid.items)
        batch = sources[0].latest.digest if sources else self._data_digest
        if not (self.division.has_privacy or self._world.config.has_sites):  # digests stay there
            digests = self._loaders.numbers.digests
            facts = StepFacts(self.step, batch, max(0.0, *rates), digests, self.division.width)
            reports.agreement.record(facts)

    def on_other_optimizer_step(self) -> None:
        """Note a step of a further optimizer, which belongs to the step that was counted last."""
        meetings = self.averaging.meetings
        if meetings is not None and not (self.averaging.is_merged or self._only_counts):
            meetings.after_step(self.step)

    # the other workers

    def mean_over_workers(self, value: float) -> float:
        """Return the workers' mean of a `value` from which the script decides something."""
        if not (self.gossip.keeps_in_step and self.averaging.may_meet and abs(value) < 1e300):
            return value
        if self.division.has_privacy or not self._positions.peers:
            return value
        with self.timer.waiting_for_peers():
            return self.division.waits.mean_over_workers(value)

    def may_wait_for(self, worker: int) -> bool:
        """Poll the peers, and return whether `worker` can still reach this point of the script."""
        if self.averaging.meetings is not None:
            self.averaging.meetings.go_on_flushing()
        self.gossip.poll_while_waiting()
        self.division.reports.exchange()
        return not (self.gossip.keeps_in_step and self.gossip.is_peer_past(worker, self.step))

    @property
    def part_of_evaluation(self) -> PartBounds | None:
        """This worker's part of an evaluation's batches; None if it computes all of them."""
        me = self._world.me
        sizes = self._chooser.latest_sizes
        is_private = self._world.config.work.data == "private"
        if is_private or not self.division.is_divided or me not in sizes or len(sizes) == 1:
            return None
        before = sum(size for worker, size in sizes.items() if worker < me)
        total = sum(sizes.values())
        return PartBounds(before / total, (before + sizes[me]) / total)

    def begin_evaluation(self, label: str) -> DividedEvaluation:
        """Return an evaluation of the script's present model, together with the peers."""
        session = self.gossip.peer_session
        assert session is not None
        return DividedEvaluation(session, [*self._positions.peers], self.model.tensors, label)

    # the end

    @property
    def _has_run_ended(self) -> bool:
        if self.gossip.is_stopped or self._chooser.is_too_late or self.fast_forward.is_too_late:
            return True
        if self._last is not None:  # a framework's early stopping has no tests to go by
            return self._framework.can_skip and self.step >= self._last.step
        since = self._chooser.tenure.since
        return agreement.has_eldest_ended(self._world.me, since, self.step, self._positions.peers)

    def _end_early(self) -> None:
        """Do the final model merge before the script's last step, because the run is over.

        Raises SystemExit, for exit code 0, if the script's loop cannot be shortened.
        """
        self.averaging.stage = TrainingStage.ENDING_EARLY
        is_past_other_site = self.gossip.site is not None and self.gossip.site.is_past_end
        say(f"worker {self._world.me}: the run ends at step {self.gossip.steps}")
        self.gossip.advance_without_training(max(self.step, self._positions.lead))
        session = self.gossip.peer_session
        has_meetings = self.averaging.meetings and self.division.is_divided
        if session and has_meetings and not self.gossip.is_stopped:
            # The others have saved their model.
            session.common_model.end_without_model(drops_rest=True)
        self.averaging.merge()
        self.gossip.show_fast_forward("")
        self.repeated.begin(is_quick=False)  # each further pass still has one batch
        if not (self._loaders.training or self._framework.can_skip or is_past_other_site):
            say(f"worker {self._world.me}: the rest of the script is skipped")
            raise SystemExit(0)
