"""Give all workers the same model whenever their script evaluates or saves it.

A worker's own model is nearly the common one. At a *meeting*, each worker sends what the others
lack, waits for theirs, and takes the common model. It gets its unsent changes back before its next
step. So nobody has to know which step is the last one: its meeting is the merge.

A script may constrain its weights after each step, as a clamp does. The common model would not
meet that constraint. So if the script is likely to save after a step, the workers meet first, and
it then constrains the same model everywhere. At any other save, the common model gets the bounds
and zeros of the script's own.

Only the default method keeps a common model. With the others, a meeting computes the mean of all.
So it does with the default if a slow link has left much unsent.
"""

import math
import time
from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from decent.model.changes import Snapshot, checksum
from decent.model.device_copies import LateReader
from decent.runtime.shared.waiting import STALLED_S, Reminder, name_workers
from decent.runtime.training_process.session.common_model import CommonModelAccess
from decent.runtime.world import here
from decent.user_scripts.model import ScriptModel
from decent.worker.continuous.sender import end_s

CREDIT_S = 2.0
CREDIT_SHARE = 0.03
"""Meetings may take this time, and this share of the training's time."""
PASS_SHARE = 0.25
"""of that may be used after passes, where the script need not look at its model"""
RARE_STEPS = 10
"""A script that saves at most once in so many steps gets its meeting also without credit."""
ANSWER_S = 1.0
"""A peer that has reached the step may take so much longer than its flush."""
POLL_S, LONGEST_POLL_S = 0.002, 0.1
CHECK_EVERY = 8
"""steps between two checks whether the script constrains its weights"""


class ModelSyncPoints:
    """Synchronises this worker's `model` with all peers before the script evaluates or saves it.

    `meanwhile` is called while it waits, and returns the peers that have yet to reach its step.
    `run_step` returns the step that the workers count, which for a site is its tick.
    """

    def __init__(
        self,
        common: CommonModelAccess,
        model: ScriptModel,
        optimizers: Sequence[Optimizer],
        meanwhile: Callable[[], Sequence[int]],
        run_step: Callable[[], int],
    ) -> None:
        self._run_step = run_step
        self._common = common
        self._learnable = model.learnable
        self._optimizers = optimizers
        self._meanwhile = meanwhile
        self._began_s = time.perf_counter()
        self._spent_s = 0.0
        self._spent_overtime_s = 0.0
        self._step = 0
        self._saved_at = -RARE_STEPS
        self._is_flushed = False  # after this step
        self._has_waited = False
        self._anchors: list[tuple[dict[str, Any], Tensor]] = []
        self._values = Snapshot.of_few(self._learnable)
        self._checksums: Snapshot | None = None  # after the latest step, if it is checked
        self._has_changed: Tensor | None = None  # the result of the latest check, on the device
        self._reader = LateReader()
        self.is_constrained = False
        """whether the script has changed its weights after the latest step that was checked"""
        self.common_values: Snapshot | None = None
        """of the common model while the script has it, which is until the next step"""

    @property
    def has_common_model(self) -> bool:
        """True while the model holds the workers' common parameters, until the next step."""
        return self.common_values is not None

    def is_common_model_intact(self) -> bool:
        """Return whether the script has the common model, and has not changed it."""
        values = self.common_values
        return values is not None and not self.has_missed_mean and not values.distance()

    @property
    def has_missed_mean(self) -> bool:
        """True if the script has only this worker's model, which may be far from the others."""
        return not (self.has_common_model or self.is_model_unchanged())

    @property
    def exchanging_s(self) -> float:
        """The time of all meetings, without the waits for peers that had not reached them."""
        return self._spent_s + self._spent_overtime_s

    def is_model_unchanged(self) -> bool:
        """Return whether the script has left the parameters as the latest step has. It may have put
        others in their place, such as a running average."""
        return not self._values.has_changed()

    @property
    def _is_intact(self) -> bool:
        """True unless the script has replaced the parameters that its latest step has left."""
        return self.has_common_model or self.is_model_unchanged() or self._values.is_clamped()

    def change_by_script(self, may_wait: bool) -> float:
        """Return the share of their norm by which the script has moved most weights since a step.

        That is infinite if they have shrunk to less than half, as when a divergence is undone.
        Unless it `may_wait` for a GPU, it looks there only after a rare write that torch counts.
        """
        values = self.common_values or self._values
        is_free = may_wait or self._learnable[0].is_cpu
        if not is_free and (self.is_constrained or not values.has_counted_writes()):
            return 0.0
        if not values.has_changed():
            return 0.0
        return math.inf if values.has_shrunk() else values.median_distance()

    def before_step(self) -> None:
        """Restore the local changes that were set aside when the common model was loaded."""
        if self._checksums is not None:
            self._has_changed = self._checksums.differs()
        if self._has_changed is not None:
            self.is_constrained = bool(self._reader.read(self._has_changed))
        for state, anchor in self._anchors:
            state["z"] = anchor
        # A further optimizer's step is not counted, so the script may need the same mean after it.
        self._common.restore_own_changes(keeps_mean=len(self._optimizers) > 1)
        self.common_values = None
        self._anchors = []

    def after_step(self, step: int) -> None:
        """Record that `step` is done, and sample the parameters to detect later changes."""
        self._step = step
        self._is_flushed = False
        self._has_waited = False
        self._values = Snapshot.of_few(self._learnable)
        self._common.keep_current(self._values)
        self._checksums = Snapshot(self._learnable, checksum) if step % CHECK_EVERY == 2 else None

    @property
    def _flush_timeout_s(self) -> float:
        return end_s(time.perf_counter() - self._began_s)

    @property
    def _overtime_s(self) -> float:
        """The time left for the default's means. Together they may last as long as training."""
        training_s = time.perf_counter() - self._began_s - self._spent_overtime_s
        return max(0.0, training_s - self._spent_overtime_s)

    def flush(self) -> None:
        """Start sending this worker's unsent changes to the peers, without waiting."""
        if not self._is_flushed and self.is_model_unchanged():
            self._is_flushed = True
            self._checksums = None
            self._common.flush(self._flush_timeout_s)

    def go_on_flushing(self) -> None:
        """Run the exchanges' jobs while the script waits, unless it has replaced its weights."""
        if self._is_flushed and not self.has_common_model and self.is_model_unchanged():
            self._common.pause(0.0)

    def sync_with_peers(self, saves: bool, is_likely: bool) -> None:
        """Wait for the peers' changes and load the common model, if the time budget allows it.

        The script `saves` the model next, or `is_likely` to test it, or has only ended a pass.
        """
        start_s = time.perf_counter()
        is_rare = saves and not self._step - RARE_STEPS < self._saved_at < self._step
        if saves:
            self._saved_at = self._step
        credit_s = CREDIT_S + CREDIT_SHARE * (start_s - self._began_s)
        has_credit = self._spent_s < (credit_s if is_likely else PASS_SHARE * credit_s)
        has_credit |= is_likely and self._common.limits.sites is not None
        has_credit |= is_likely and not (saves or self._common.keeps_common_model)  # a test
        if self.has_common_model or not (has_credit or is_rare):
            return
        bounds = {}
        if not self.is_model_unchanged():
            if not (is_likely and self._values.is_clamped()):
                return
            bounds = {each: _bounds(each.data) for each in self._learnable if each.numel()}
            self._values.renew()
        self.flush()
        excused_s = self._wait_for_peer_updates(is_used=saves or is_likely)
        if self._common.met_step != self._run_step() and not (saves or is_likely):
            self._has_waited = False  # a test or a save may follow, and waits for the rest
            self._spent_s += time.perf_counter() - start_s - excused_s
            return
        if self._needs_mean and (saves or self._overtime_s):
            began_s = time.perf_counter()
            self._wait_for_mean()
            took_s = time.perf_counter() - began_s
            self._spent_overtime_s += took_s
            excused_s += took_s
        self._common.take_common_model()
        for each, (low, high, is_pruned) in bounds.items():
            each.data.clamp_(low, high).masked_fill_(is_pruned, 0)
        self.common_values = Snapshot(self._learnable, is_weak=True)
        self._anchors = pin_schedule_free_weights(self._optimizers)
        self._spent_s += time.perf_counter() - start_s - excused_s

    @property
    def _needs_mean(self) -> bool:
        """True if the common model has all updates of this step, and yet lacks much."""
        return self._common.keeps_common_model and self._common.met_step == -self._run_step()

    def _wait_for_peer_updates(self, is_used: bool) -> float:
        """Wait for the peers' changes. If the model `is_used`, go on while updates still flow.

        Return the time that needs no credit: until all had reached this step, and the overtime.
        """
        start_s = reached_s = flowed_s = time.perf_counter()
        overtime_s = self._overtime_s if is_used else 0.0
        patience_s = self._flush_timeout_s + ANSWER_S
        if is_used and self._common.limits.sites:  # a site may need longer to come to its save
            patience_s += STALLED_S
        quiet_s = 0.0
        if overtime_s:  # a dying peer has to be noticed, and one update may take long
            limits = self._common.limits
            quiet_s = min(limits.dead_s, limits.silent_s + overtime_s)
        exchanged = self._common.exchanged_bytes
        with Reminder(here().me, here().report) as reminder:
            while not self._has_waited and abs(self._common.met_step) != self._run_step():
                now_s = time.perf_counter()
                if self._poll_awaited_peers(reminder, flowed_s):
                    reached_s = now_s
                if self._common.exchanged_bytes != exchanged:
                    exchanged = self._common.exchanged_bytes
                    flowed_s = min(now_s, reached_s + overtime_s)
                if now_s > max(reached_s, flowed_s) + patience_s + quiet_s:
                    break
                self._common.pause(POLL_S)
        self._has_waited = True
        late_s = max(0.0, time.perf_counter() - reached_s - patience_s)
        self._spent_overtime_s += late_s
        return reached_s - start_s + late_s

    def _wait_for_mean(self) -> float:
        """Call a meeting, and wait for its mean while values flow.

        Return the time that needs no credit: until all had reached this step, and without traffic,
        as while a dead worker is awaited.
        """
        common = self._common
        common.meet()
        limits = common.limits
        chunk_s = 4 * limits.chunk / limits.bandwidth
        patience_s = limits.dead_s + limits.silent_s + ANSWER_S + chunk_s
        stalled_s = 0.0
        start_s = reached_s = flowed_s = time.perf_counter()
        exchanged = common.exchanged_bytes
        with Reminder(here().me, here().report) as reminder:
            while abs(common.met_step) != self._run_step() or self._needs_mean:
                now_s = time.perf_counter()
                if self._poll_awaited_peers(reminder, flowed_s):
                    reached_s = now_s
                if common.exchanged_bytes != exchanged:
                    exchanged = common.exchanged_bytes
                    if now_s > max(reached_s, flowed_s) + ANSWER_S:
                        stalled_s += now_s - max(reached_s, flowed_s)
                    flowed_s = now_s
                if now_s > max(reached_s, flowed_s) + patience_s:
                    break
                common.pause(min(LONGEST_POLL_S, max(POLL_S, (now_s - start_s) / 100)))
        return reached_s - start_s + stalled_s

    def _poll_awaited_peers(self, reminder: Reminder, flowed_s: float) -> Sequence[int]:
        """Return the peers that have yet to reach this step. Values last arrived at `flowed_s`."""
        awaited = self._meanwhile()
        if awaited or time.perf_counter() > flowed_s + self._common.limits.dead_s:
            names = name_workers(awaited)
            reminder.remind(f"waiting for the updates of {names} at step {self._step}")
        return awaited

    def end(self) -> None:
        """Flush the last changes before the merge, and ignore later writes to the model."""
        if not self.has_common_model:
            self.flush()
        if self._is_flushed:
            self._wait_for_peer_updates(is_used=True)
        is_complete = self.has_common_model or not self._needs_mean
        self._common.end_without_model(self._is_flushed and is_complete, self._is_intact)


class MeansOnDemand(ModelSyncPoints):
    """The meetings of methods without a common model. Each test or save waits for a mean."""

    @property
    def has_missed_mean(self) -> bool:
        return not (self.has_common_model and self._common.met_step == self._run_step())

    def sync_with_peers(self, saves: bool, is_likely: bool) -> None:
        if saves or is_likely:
            super().sync_with_peers(saves, is_likely)

    def _wait_for_peer_updates(self, is_used: bool) -> float:
        return self._wait_for_mean()

    def end(self) -> None:
        """Hand in the last steps for the merge, and ignore later writes to the model."""
        if not self.has_common_model:
            self.flush()
        self._common.end_without_model(drops_rest=False, is_intact=self._is_intact)


def _bounds(values: Tensor) -> tuple[float, float, Tensor]:
    """Return each extreme that several `values` have, and where other values are 0."""
    low = float(values.min()) if (values == values.min()).sum() > 1 else -math.inf
    high = float(values.max()) if (values == values.max()).sum() > 1 else math.inf
    return low, high, (values == 0) & (0 not in (low, high))


def pin_schedule_free_weights(
    optimizers: Sequence[Optimizer],
) -> list[tuple[dict[str, Any], Tensor]]:
    """Stop `eval()` of schedule-free optimizers from moving the weights. Return their old `z`.

    They move each parameter away from a second sequence `z`, which differs between workers.
    """
    former = []
    for optimizer in optimizers:
        for parameter, state in optimizer.state.items() if hasattr(optimizer, "eval") else ():
            if isinstance(state.get("z"), Tensor):
                former.append((state, state["z"]))
                state["z"] = parameter.detach().to(state["z"], copy=True)
    return former
