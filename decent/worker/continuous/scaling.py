"""The factor of a worker's next update: from its `shares`, its `step_size` and its `drift`."""

import math
from typing import NamedTuple

from decent.worker.continuous import drift
from decent.worker.continuous.outbox import GRACE_S, SendRound
from decent.worker.continuous.replica import Replica
from decent.worker.continuous.shares import UpdateWeight, WeightedWorker, update_weight_of
from decent.worker.continuous.step_size import OPPOSED_SITES, RARE, warmup_progress
from decent.worker.means.screening import BEHIND
from decent.worker.progress import ProgressTracker
from decent.worker.step_wait import StepWait
from decent.worker.wire import messages as m

FORK_SENT = 0.03
"""A fork's difference counts as sent when this share of its squared norm is left."""


class Leftover(NamedTuple):
    """The changes that earlier rounds have left unsent, in one `version` of the common model.

    They amount to so many `steps`, and keep the mean `factor` that they had. So what a worker has
    learned alone counts in full, even if it is only sent when its peers are back.
    """

    version: int = -1
    steps: float = 0.0
    factor: float = 0.0

    def factor_with(self, steps: int, factor: float) -> float:
        """Return the factor of these changes together with so many new `steps`."""
        return max(factor, (self.steps * self.factor + steps * factor) / (self.steps + steps))


class UpdateScale:
    """Decides how much one worker's updates count. Its latest round was planned for `round_s`."""

    def __init__(self, replica: Replica, progress: ProgressTracker, wait: StepWait) -> None:
        self.weight = 1.0
        self.fork_left = 0.0  # the unsent share of what it has learned during a split
        self._leftover = Leftover()
        self._factor = 0.0  # of the latest piece, before the gain
        self._has_straggled = False  # so its difference has the changes of many steps
        self._has_script_written = False  # to the parameters, apart from optimizer steps
        self._replica = replica
        self._context = replica.context
        self._progress = progress
        self._wait = wait

    def weights(self) -> list[float]:
        """Return the weights of this worker and of the peers that are not dead."""
        statuses = [other.status for other in self._replica.peers_not_dead]
        return [self.weight, *(each.weight for each in statuses if each is not None)]

    def next_factor(
        self, round: SendRound, round_s: float, is_ending: bool, is_written: bool
    ) -> float:
        """Return the factor of a piece's changes; 0 to send none of them."""
        replica = self._replica
        self._has_script_written |= is_written
        if not is_ending and self._is_straggler():
            self._has_straggled = True
            return 0.0
        counted = self._update_weight(round_s)
        if is_written:  # what a script has written is no step
            return counted.share
        is_long = self._has_straggled or self.fork_left > FORK_SENT
        if is_long or self._leftover.version != replica.version:
            self._leftover = Leftover(replica.version)
        factor = counted.share if is_long else counted.factor
        self._factor = factor and self._leftover.factor_with(round.length, factor)
        return self._factor * (replica.step_size.gain * replica.drift.update_scale)

    def _is_straggler(self) -> bool:
        """Return whether this worker still trains after half of the workers have finished.

        Workers are counted by weight. A straggler holds its changes back until its end. Otherwise
        it would pull the common model all the way to its own data.
        """
        ended = [
            status.weight
            for status in self._replica.statuses()
            if status.stage != m.Stage.TRAINING and not self._has_ended_early(status)
        ]
        return bool(ended) and 2 * sum(ended) >= sum(self.weights())

    def _has_ended_early(self, status: m.Status) -> bool:
        """Return whether a peer has finished training at a much earlier step than this worker's."""
        report = self._progress.reports.get(status.src)
        step = status.steps + (report.training.ahead if report else 0)
        return status.stage != m.Stage.TRAINING and step < (1 - BEHIND) * self._progress.step

    def _update_weight(self, round_s: float) -> UpdateWeight:
        """Return how much this worker's updates count, from all workers' weights and speeds."""
        recovered_s = self._replica.breaks.recovered_s
        has_just_recovered = self._context.now_s < recovered_s + 2 * round_s + GRACE_S
        members = [WeightedWorker(self.weight, self._progress.report())]
        for other in self._replica.peers_not_dead:
            status = other.status
            if status is None or other.is_ignored:
                continue
            # Those that have recovered together are one side of a split, and share its weight.
            if status.catches_up and not has_just_recovered:
                continue
            if status.weight and not self._has_ended_early(status):
                report = self._progress.reports.get(status.src)
                members.append(WeightedWorker(status.weight, report))
        if not self._context.limits.weighs_by_speed:
            members = [WeightedWorker(each.weight, None) for each in members]
        return update_weight_of(members)

    # after a round

    def note_unsent(self, round: SendRound) -> None:
        left = min(1.0, round.left / round.found) if round.found else 0.0
        self.fork_left *= left
        steps = left * (self._leftover.steps + round.length)
        self._leftover = self._leftover._replace(steps=steps, factor=self._factor)

    @property
    def _waits_for_all(self) -> bool:
        return len(self._wait.awaited) >= len(self._replica.live_peers) > 0

    def _staleness(self, round_s: float, planned_steps: int) -> float:
        """Estimate the staleness of an update, in steps of the fastest worker."""
        if self._waits_for_all:
            return 0.0
        way_s = max(
            (other.round_trip_s / 2 for other in self._replica.live_peers), default=math.inf
        )
        reports = self._progress.all_reports()
        steps_s = [each.step_s for each in reports if each.step_s] or [round_s]
        if self._progress.training.site:  # all have the pace of the slowest
            steps_s = [max(steps_s)]
        steps = max(planned_steps, self._context.jobs.lag)
        return (steps * max(steps_s) + way_s) / min(steps_s)

    def watch_drift(self, round: SendRound, round_s: float, planned_steps: int) -> None:
        """Decide after a round whether the next one corrects drift."""
        replica = self._replica
        replica.drift.data_differ = self._progress.data_differ
        if replica.step_size.power and replica.drift.data_differ and not self._has_script_written:
            delay = self._staleness(round_s, planned_steps) + bool(round.collectors) * planned_steps
            planned = self._progress.training.planned
            done = self._progress.step / planned if planned else drift.LATEST_BEGIN
            is_adam = replica.step_size.power == 1
            would_help = round.interval < RARE / 2 and not (is_adam and self._waits_for_all)
            replica.drift.on_round(delay, replica.step_size.opposition if would_help else 0, done)
        else:
            replica.drift.stop()
        replica.screen.scale = replica.drift.update_scale
        self._context.stats.drift_rounds += replica.drift.is_corrected

    def update_step_size(self, round: SendRound, round_s: float, workers: int) -> None:
        """Rescale the learning rate and the updates after a round with `workers` participants."""
        step_size = self._replica.step_size
        corrects_drift = self._replica.drift.is_corrected
        training = self._progress.training
        counted = self._update_weight(round_s)
        machines = min(workers, counted.machines)
        if (training.part is not None or training.site) and step_size.power < 1:
            machines = 1.0  # keep the script's learning rate: SGD can diverge at a higher one
        elif training.site and self._waits_for_all:
            machines *= OPPOSED_SITES
        warm = warmup_progress(self._progress.step, training.planned)
        has_no_gain = corrects_drift or bool(round.collectors)
        step_size.on_round(round.share, round.length, machines, warm, has_no_gain)
        stats = self._context.stats
        stats.speed = counted.speed if self._progress.is_speed_known else 1.0
        stats.lr_factor = step_size.lr_factor * (drift.LR_FACTOR if corrects_drift else 1.0)
        self._context.set_lr_factor(stats.lr_factor)
