"""Send this worker's difference to the common model, as precisely as its links allow.

A *round* goes through the pieces of the model once, and sends one update for each. It begins after
a local step, and is planned to take as long as a step. If steps are too short for that, or the
model is too large, a round takes several steps.

The store encodes a piece when the running step ends. So the sender asks for the pieces that are due
within a step, and checks and sends each when its result has come.

After the last step, further rounds send what is left, for a limited time. A *flush* does the same
after any step. If much is still unsent then, the workers take a mean of their models.
"""

import math
from dataclasses import dataclass
from functools import partial
from itertools import filterfalse
from statistics import median

from msgspec.structs import replace

from decent.worker.codes import sparse
from decent.worker.codes.coder import Changes, Request, Unsuited
from decent.worker.codes.vectors import LARGEST, UNIT, Coded
from decent.worker.continuous import drift
from decent.worker.continuous.budget import MOST_BITS, SendBudget
from decent.worker.continuous.outbox import GRACE_S, Outbox, SendRound
from decent.worker.continuous.replica import Replica
from decent.worker.continuous.scaling import UpdateScale
from decent.worker.continuous.screen import ROUNDING, OutlierDecision
from decent.worker.continuous.stripes import ENOUGH_SHARE, LEAST_COLLECTORS
from decent.worker.jobs import Code, SetAside
from decent.worker.means.screening import LAG
from decent.worker.progress import ProgressTracker
from decent.worker.step_wait import StepWait
from decent.worker.wire import messages as m

END_SHARE = 0.01
"""the fraction of the training's time that may be spent on what is left afterwards"""
END_S = 1.0, 12.0
"""the minimum and maximum time for sending the remaining changes after training"""
END_ROUND_S = 3.0
"""the longest round after training, unless the model is too large for that"""
FLUSH_ROUNDS = 4
"""the maximum length of a flush, in sparse rounds that send all that they can, or in dense bits"""
MUCH_UNSENT = 0.25
"""With a larger `Stats.unsent_share`, the common model is far worse than the workers' own."""
NOTABLY_UNSENT = 0.05
"""From this share on, a mean of these is worth its time."""


def end_s(training_s: float) -> float:
    """Return the time allowed for sending the remaining changes after `training_s` of training."""
    least, most = END_S
    return min(most, max(least, END_SHARE * training_s))


@dataclass
class FlushRequest:
    """A request to send all changes up to `step`, with a deadline and a limit on rounds."""

    step: int
    end_s: float
    rounds: float = FLUSH_ROUNDS


class Rest:
    """How far a worker is with sending what is left: after its training, or in a flush."""

    def __init__(self, replica: Replica, progress: ProgressTracker) -> None:
        self.stage = m.Stage.TRAINING
        """ENDING after the training, and SENT after the rounds that follow it"""
        self.is_fixed = False
        """whether its contribution to the merge is chosen, so the common model changes no more"""
        self.flushed = 0
        """the run's step of the latest flush that is complete"""
        self.flush: FlushRequest | None = None
        self.is_dropped = False
        """whether the unsent changes were given up"""
        self.last_round_s: float | None = None
        """when the last round has to begin"""
        self._began_s: float | None = None  # when the first round began
        self._replica = replica
        self._context = replica.context
        self._progress = progress

    @property
    def is_ending(self) -> bool:
        return self.stage is not m.Stage.TRAINING

    @property
    def is_sent(self) -> bool:
        return self.stage is m.Stage.SENT

    @property
    def is_flushing(self) -> bool:
        return self.flush is not None and self.flush.step == self._progress.step

    @property
    def has_flushed(self) -> bool:
        return 0 < self.flushed == self._progress.step

    @property
    def needs_mean(self) -> bool:
        """True if the common model lacks much of what this worker has learned."""
        return self._context.stats.unsent_share > NOTABLY_UNSENT and not self.is_dropped

    @property
    def sum_due_s(self) -> float:
        """The time at which the sum of the next stripe is to be broadcast."""
        if self.is_dropped or (self.has_flushed and not self.is_ending):
            return math.inf
        return self._replica.stripes.due_s

    def leave_to_mean(self, round_s: float) -> None:
        """Send nothing after the training if a mean follows anyway, and a round would delay it."""
        if self._began_s is None or not self.needs_mean:
            return
        if round_s > end_s(self._context.now_s - self._began_s):
            self.stage = m.Stage.SENT

    def on_round_begun(self, seconds: float) -> None:
        """Note that a round of so many `seconds` begins. The first after training sets the end."""
        now_s = self._context.now_s
        if self._began_s is None:
            self._began_s = now_s
        if self.is_ending and self.last_round_s is None:
            self.last_round_s = now_s + end_s(now_s - self._began_s) - seconds

    def resume(self) -> None:
        """Go on sending after the end of training, because there are new unsent changes."""
        self.stage = min(self.stage, m.Stage.ENDING)
        self.last_round_s = None

    def on_round_ended(self, round: SendRound, is_all_sent: bool, free_s: float) -> None:
        """End the flush or the last rounds if they suffice. The links are busy until `free_s`."""
        flush = self.flush
        if flush is not None and self.is_flushing and round.steps == self._context.clock.steps:
            flush.rounds -= round.bits or round.share / sparse.density_for_bits(MOST_BITS)
            if is_all_sent or self._is_late(flush.end_s, free_s) or flush.rounds <= 0:
                self.flushed = flush.step
                self.flush = None
        if self.last_round_s is not None:
            is_sent = is_all_sent or self._is_late(self.last_round_s, free_s)
            self.stage = m.Stage.SENT if is_sent else m.Stage.ENDING

    def _is_late(self, deadline_s: float, free_s: float) -> bool:
        if self.is_ending and self._context.stats.unsent_share > MUCH_UNSENT:
            # A peer that reads the model takes the link from the updates.
            deadline_s = max(deadline_s, self._replica.read_s)
        return max(self._context.now_s, free_s) >= deadline_s


class Sender:
    """Plans and paces the rounds of one worker, and checks what it sends in them."""

    def __init__(self, replica: Replica, progress: ProgressTracker, wait: StepWait) -> None:
        self.round_s = 0.0
        """the planned duration of the latest round"""
        self.next_step = 1
        """the local step after which the next round begins"""
        self.rest = Rest(replica, progress)
        self.scale = UpdateScale(replica, progress, wait)
        self._replica = replica
        self._context = replica.context
        self._progress = progress
        self._wait = wait
        self._budget = SendBudget(replica, lambda: self.rest.is_ending or self.rest.is_flushing)
        self.outbox = Outbox(replica, self._budget, wait)
        self._round: SendRound | None = None
        self._planned_steps = 1  # of the latest round
        self._was_timed = False  # whether the time of a step was known when that was planned
        self._round_step = 0  # the local step at which the latest round began
        self._traced_step = -math.inf
        self._sends_sum = False  # in the latest turn
        self._waits = False  # for the guard of the state
        self._work_free_s = -math.inf  # when the store has time again
        self._asked_s = 0.0  # the links' time for the pieces whose results are to come
        self._asked_at_s = -math.inf  # when the first of those was asked for
        self._written = set[int]()  # pieces to which the script has written, until they are judged

    @property
    def effective_weight(self) -> float:
        """This worker's weight in the average; 0 without a current model, or with outliers."""
        replica = self._replica
        is_reading = not replica.complete and (replica.came_late or replica.is_recovering)
        is_behind = is_reading or self._context.staleness.is_behind
        return 0.0 if is_behind or replica.screen.dropped else self.scale.weight

    def end(self, sends_rest: bool) -> None:
        """Note that training is over. Without `sends_rest`, the merge sends unsent changes."""
        self.rest.stage = m.Stage.ENDING if sends_rest else m.Stage.SENT
        if not (sends_rest or self.rest.is_dropped):  # the merge takes all that is left
            self._context.stats.unsent_share = 0.0
        self.abandon_round()

    def abandon_round(self) -> None:
        """Ignore the pieces that the store was asked for."""
        self._round = None
        self._asked_s = 0.0

    def flush(self, within_s: float) -> None:
        """Start to send all unsent changes, for at most this time or until the next step."""
        self.rest.flush = FlushRequest(self._progress.step, self._context.now_s + within_s)
        if self._replica.screen.holds:
            self._context.deferred.run("judge", self.recheck_held_changes, self._context.now_s)

    def hurry(self) -> None:
        """Send the latest step at once and at full speed, because workers wait for it."""
        self.next_step = self._context.clock.steps
        self.outbox.is_paced = False
        self.outbox.free_s = -math.inf
        self._work_free_s = -math.inf

    @property
    def is_hurrying(self) -> bool:
        return not self.outbox.is_paced

    @property
    def _has_work(self) -> bool:
        is_due = self._context.clock.steps >= self.next_step
        is_due &= self.is_hurrying or not (self._wait.awaited and self._context.jobs.lag)
        return bool(self._round or self.rest.is_ending or self.rest.is_flushing or is_due)

    @property
    def _free_s(self) -> float:
        return max(self.outbox.free_s, self._work_free_s)

    @property
    def _piece_due_s(self) -> float:
        """The time at which to ask the store for the next piece."""
        round = self._round
        if not self._has_work or (round and round.asked == len(self._replica.common.spans)):
            return math.inf
        if round is None or round.asked == round.done:
            return self._free_s - self._context.lead_s
        if self.is_hurrying or round.seconds <= self._context.lead_s:
            return -math.inf
        return max(self._free_s, self._asked_at_s) + self._asked_s - self._context.lead_s

    @property
    def _sum_due_s(self) -> float:
        return max(self.outbox.free_s, self.rest.sum_due_s)

    def next_s(self) -> float:
        replica = self._replica
        if self._waits or self.rest.is_sent or not replica.can_send or replica.screen.holds:
            return math.inf
        next_s = min(self._piece_due_s, self._sum_due_s)
        is_later = next_s > self._context.now_s  # then all peers need not be looked at yet
        return next_s if is_later or self._peers_keep_up() else math.inf

    def poll(self) -> None:
        now_s = self._context.now_s
        if self.next_s() <= now_s:
            self._waits = True
            # Sums and pieces take turns, so that neither can keep the other from the link.
            is_turn_of_piece = self._sends_sum and self._piece_due_s <= now_s
            self._sends_sum = self._sum_due_s <= now_s and not is_turn_of_piece
            action = self._send_sum if self._sends_sum else self._ask_for_due_pieces
            self._context.deferred.run("difference", action, now_s)

    def _peers_keep_up(self) -> bool:
        """Return whether all live peers have sent a status, and none lags far behind in updates."""
        me = self._context.me
        replica = self._replica
        counts = replica.history.counts
        count = counts[me]
        for other in replica.peers_not_dead:
            status = other.status
            if status is None:
                if other.peer.state == "alive" or not replica.came_late:  # its weight is needed
                    return False
            elif other.is_ignored or status.catches_up or status.stage is m.Stage.FIXED:
                continue
            elif other.peer.state == "alive" and status.root == replica.history.root:
                if status.counts[me] > count:  # updates from before this worker's restart
                    return False
                if any(map(int.__gt__, status.forgotten, counts)):
                    return False  # this worker's model may be outdated
                sent_s = self.outbox.sent_s.get((status.root, status.counts[me] + 1), math.inf)
                overdue_s = sent_s + 2 * (self.round_s + other.round_trip_s) + GRACE_S
                # A status that has waited in the peer's uplink does not show that the peer is late.
                if status.counts[me] < count and other.status_s > overdue_s:
                    return False
        return True

    # one piece: have it encoded, judge it, send it

    def _ask_for_due_pieces(self) -> None:
        self._waits = False
        replica = self._replica
        if self.rest.is_sent or not replica.can_send:
            return
        if self._round is None or self._round.asked >= len(replica.common.spans):
            self.abandon_round()  # a model that was read may have fewer pieces
            self._round = self._begin_round()
        round = self._round
        while True:
            piece = round.asked
            if round.done == piece:
                self._asked_at_s = self._context.now_s
            round.asked += 1
            self._asked_s += self._seconds_for(round, piece)
            self._measure(round, piece, self._request_for(round, piece))
            is_answered = self._round is not round or round.done == round.asked
            if is_answered or self._piece_due_s > self._context.now_s:
                return

    def _seconds_for(self, round: SendRound, piece: int) -> float:
        return round.seconds * self._replica.common.size(piece) / self._replica.slots.values

    def _request_for(self, round: SendRound, piece: int) -> Request:
        replica = self._replica
        sends_sums = self.rest.sum_due_s < math.inf
        request = self.outbox.request_for(round, replica.common.size(piece), sends_sums)
        if not replica.drift.is_corrected or self.rest.is_ending:
            return request
        is_late = self._context.jobs.lag and not self.is_hurrying
        look_ahead = drift.LOOK_AHEAD if is_late else 0.0
        return request._replace(set_aside=SetAside(look_ahead, self._progress.pace))

    def _measure(
        self, round: SendRound, piece: int, request: Request, code: Code | None = None
    ) -> None:
        then = partial(self._on_measured, round, self._replica.version)
        self._replica.coder.measure(piece, request, then, code, partial(self._begin_again, round))

    def _begin_again(self, round: SendRound) -> None:
        """Replace a `round` that the common model has outdated, unless another has begun."""
        if self._round is round:
            self.abandon_round()
            self.next_step = self._context.clock.steps

    def _on_measured(self, round: SendRound, version: int, changes: Changes) -> None:
        replica = self._replica
        piece = changes.piece
        if self._round is not round or version != replica.version or not replica.can_send:
            self._begin_again(round)
            return
        if not piece:
            round.steps = max(round.steps, changes.step)
        is_written = self._is_written(piece)
        weight = self.scale.next_factor(round, self.round_s, self.rest.is_ending, is_written)
        coded = None
        if weight and not (changes.has_diverged or round.collectors):
            try:
                coded = replica.coder.encode(changes, UNIT / weight)
            except Unsuited as unsuited:
                self._measure(round, piece, changes.request, unsuited.next_code)
                return
        if not (self._show_to_screen(changes) and self._passes_outlier_check()):
            return
        if changes.has_diverged:
            self._context.fail_diverged()
            return
        replica.own.subtract_proposed(piece)
        if weight and round.collectors:
            coded = self.outbox.propose(round, changes, weight)
        elif coded is not None:
            self.outbox.send(round, changes, coded, weight)
        self._count_piece(round, changes, coded, weight)

    def _count_piece(
        self, round: SendRound, changes: Changes, coded: Coded | None, weight: float
    ) -> None:
        """Note what a piece's update has left unsent, and end the round after its last piece."""
        replica = self._replica
        sample = changes.found.sample
        if coded is not None:
            sample = sample - UNIT / weight * coded.vector.at(changes.positions)
            round.found += changes.norm**2
            self._context.stats.values_sent += changes.size
        left = changes.share_left(coded) * changes.norm**2
        replica.screen.note_unsent(changes.piece, sample, math.sqrt(left))
        round.left += left
        round.norm += changes.common_norm**2
        round.done += 1
        self._asked_s -= self._seconds_for(round, changes.piece)
        if coded and changes.job.code is not Code.LARGEST and not self.is_hurrying:
            done = replica.common.spans[changes.piece].stop / replica.slots.values
            work_s = done * self._budget.work_s(round.factor_bits)
            self._work_free_s = max(self._work_free_s, round.began_s + work_s)
        if round.done == len(replica.common.spans):
            self._end_round(round)

    def _is_written(self, piece: int) -> bool:
        if self._context.take_written(self._replica.common.chunks[piece]):
            self._written.add(piece)
        return piece in self._written

    def _show_to_screen(self, changes: Changes) -> bool:
        """Record the size of a piece's changes. Stop this worker if they are beyond all bounds."""
        if not changes.norm < LARGEST * 2**16:
            self._context.fail_diverged()
            return False
        piece = changes.piece
        is_written = self._is_written(piece)
        self._written.discard(piece)
        self._replica.screen.measure(piece, changes, changes.step, is_written, self._planned_steps)
        return True

    def report_unsent_changes(self) -> m.Report:
        """Measure each piece's unsent changes, and return the outlier report of the largest."""
        screen = self._replica.screen
        reports = [screen.report] if screen.holds else []

        def report(changes: Changes) -> None:
            self._show_to_screen(changes)
            reports.append(screen.report)

        self._replica.measure_all(report)
        self._context.jobs.finish()
        largest = max(reports, key=lambda each: (each.degree, each.change))
        return replace(largest, step=self._context.clock.steps)

    def _passes_outlier_check(self) -> bool:
        replica = self._replica
        context = self._context
        steps = max(context.clock.steps, replica.screen.report.step)
        statuses = [other.status for other in replica.peers_not_dead if other.status is not None]
        decision = replica.screen.decide(steps, [*filter(self._is_witness, statuses)])
        for worker in replica.screen.suspect:
            context.count_outlier_update(worker, left_out=False)
        if decision is OutlierDecision.DROP:
            context.count_outlier_update(context.me, left_out=True)
            replica.load_common_model()
        elif decision is OutlierDecision.REPLACE:
            replica.begin_history(replica.history.generation + 1)
        if decision is not OutlierDecision.SEND:
            self.abandon_round()
            self.next_step = steps + 1
        return decision is OutlierDecision.SEND

    def recheck_held_changes(self) -> None:
        if self._replica.screen.holds and self._replica.complete:
            self._passes_outlier_check()

    def _is_witness(self, status: m.Status) -> bool:
        """Return whether to compare changes with this peer's, or to wait for its first step.

        The worker of an unchanged script may never make one: if it has no part of the batches, or
        has not begun by the time that the script needs the common model.
        """
        if status.catches_up or self._context.is_peer_behind(status.src):
            return False
        report = self._progress.reports.get(status.src)
        part = report.training.part if report else None
        if part is not None and not status.report.step:
            is_too_late = self.rest.is_flushing and self._context.clock.steps > LAG
            if is_too_late or not part.share:
                return False
        return bool(status.root)

    # collectors (see `stripes`)

    @property
    def can_collect(self) -> bool:
        """True if this worker is available to collect its peers' proposals for some stripes."""
        replica = self._replica
        if not replica.is_large or self._context.limits.merges_whole:
            return False
        is_pausing = self.rest.is_ending or self.rest.is_flushing or self.rest.has_flushed
        return replica.can_send and not (is_pausing or replica.screen.holds)

    def _choose_collectors(self, round_s: float) -> list[int]:
        """Return the workers that collect the next round's proposals; [] to broadcast directly."""
        if not self.can_collect:
            return []
        peers = [each.src for each in self._replica.statuses(same_root=True) if each.collects]
        rate = self._budget.bytes_per_second(round_s)
        size = self._replica.common.size(0)
        share = self.outbox.broadcast_share(rate, round_s, size, self.rest.sum_due_s < math.inf)
        if share >= ENOUGH_SHARE or 1 + len(peers) < LEAST_COLLECTORS:
            return []
        return sorted([self._context.me, *peers])

    def _send_sum(self) -> None:
        """Broadcast the sum of the next stripe, in a round as long as those of most workers."""
        self._waits = False
        replica = self._replica
        if self.rest.is_sent or not replica.can_send or self.rest.sum_due_s == math.inf:
            return
        rounds_s = [self.round_s, *(each.round_s for each in replica.statuses())]
        self.outbox.send_sum(max(median(rounds_s), self._budget.fastest_round_s))

    # rounds

    def _begin_round(self) -> SendRound:
        context = self._context
        least_s = self._budget.least_round_s
        step_s = context.clock.step_s or least_s
        # The time of a step is wrong for a while after a worker has jumped to the others' step.
        steps = math.ceil(least_s / step_s)
        steps = 1 if self.is_hurrying else min(steps, 2 * self._planned_steps)
        self._planned_steps = steps
        seconds = max(least_s, steps * step_s)
        # One step that has included an evaluation or a sleep says little about the next.
        if self._was_timed or context.woke_s > -math.inf:
            seconds = min(seconds, 1.5 * (self.round_s or least_s))
        self._was_timed = bool(context.clock.step_s)
        if self.rest.is_ending:
            seconds = max(least_s, min(END_ROUND_S, self.round_s))
        self.rest.on_round_begun(seconds)
        self.round_s = min(seconds, m.LONGEST_S)
        length = max(1, context.clock.steps - self._round_step)
        self._round_step = context.clock.steps
        self.next_step = context.clock.steps + steps
        seconds = self.round_s
        # A flush takes no longer than the processor needs for it.
        if self.rest.is_flushing and not self.rest.is_ending:
            seconds = min(seconds, max(least_s, self._budget.sparse_model_s))
        if self.is_hurrying:
            bits = self.outbox.hurried_bits if self._replica.has_dense_code else 0
            return SendRound(context.clock.steps, seconds, context.now_s, length, [], bits)
        collectors = self._choose_collectors(seconds)
        round = SendRound(context.clock.steps, seconds, context.now_s, length, collectors)
        if not collectors:
            self._choose_code(round, min(step_s, self.round_s))
        return round

    def _choose_code(self, round: SendRound, step_s: float) -> None:
        """Turn a round that was planned for the sparse code into one in factors or in signs."""
        sparse_s = max(self.round_s, self._budget.least_round_s)
        # The correction of drift, and the step size of sites, are made for the other codes.
        may_factor = not (self._progress.data_differ or self._context.limits.sites)
        if may_factor and (plan := self._budget.plan_factors(step_s, self._bit_transfer_s())):
            round.factor_bits = plan.bits
        elif plan := self._budget.plan_dense(step_s, sparse_s):
            round.bits = int(plan.bits)
        else:
            return
        round.seconds = min(plan.seconds, m.LONGEST_S)
        self.round_s = round.seconds
        self._planned_steps = min(self._planned_steps, max(1, int(plan.seconds / step_s)))
        self.next_step = round.steps + self._planned_steps

    def _bit_transfer_s(self) -> float:
        """Return the time of one bit for each value on the slowest link that is measured."""
        peers = (each.peer.id for each in self._replica.live_peers)
        remote = filterfalse(self._context.has_free_link_to, peers)
        times_s = (self._wait.transfer_s(each, self._replica.slots.values / 8) for each in remote)
        return max(filter(math.isfinite, times_s), default=0.0)

    def _end_round(self, round: SendRound) -> None:
        context = self._context
        stats = context.stats
        self.abandon_round()
        if self.is_hurrying and round.steps == context.clock.steps:
            self.outbox.is_paced = True
            self._wait.tell()
            if 2 * len(self._wait.awaited) >= len(self._replica.live_peers):
                self._replica.own.give_up_held()  # their updates take its place during the wait
        is_all_sent = round.left <= ROUNDING**2 * round.norm or not self.scale.weight
        self.scale.note_unsent(round)
        if not self.rest.is_dropped:
            stats.sent_squared += max(0.0, round.found - round.left)
            stats.unsent_share = 0.0
            if round.found and not is_all_sent:  # else more time would not help
                stats.unsent_share = round.left / (round.left + stats.sent_squared)
        is_all_sent &= self.rest.sum_due_s == math.inf
        self.rest.on_round_ended(round, is_all_sent, self._free_s)
        if self.rest.last_round_s is not None:
            self._work_free_s = max(self._free_s, context.now_s + round.seconds / 8)
        is_sparse = not (round.bits or round.factor_bits)
        took_s = context.now_s - round.began_s - context.lead_s
        self._budget.on_round(round.seconds, took_s if is_sparse else 0.0)
        stats.dense_rounds += bool(round.bits)
        stats.last_distance = math.sqrt(round.left)
        among = [status.src for status in self._replica.statuses(same_root=True)]
        if not self.rest.is_ending:
            self.scale.watch_drift(round, self.round_s, self._planned_steps)
            self.scale.update_step_size(round, self.round_s, 1 + len(among))
        if not among:
            return
        stats.means += 1
        self._budget.count_bottleneck(len(round.collectors))
        stats.shared_steps = max(stats.shared_steps, round.steps)
        if round.steps >= self._traced_step + 10:
            self._traced_step = round.steps
            context.trace("mean", number=stats.means - 1, among=sorted([context.me, *among]))
