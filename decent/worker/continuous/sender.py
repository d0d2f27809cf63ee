"""Send this worker's difference to the common model, as precisely as its links allow.

A *round* goes through the pieces of the model once, and sends one update for each. It begins after
a local step, and is planned to take as long as a step. If steps are too short for that, or the
model is too large, or a GPU copies its values only every few steps, a round takes several steps.

After the last step, further rounds send what is left, for a limited time. A *flush* does the same
after any step. If much is still unsent then, the workers take a mean of their models.
"""

import math
from dataclasses import dataclass
from functools import partial
from itertools import filterfalse
from statistics import median

import numpy as np

from decent.worker.codes import sparse
from decent.worker.codes.common import LARGEST, UNIT
from decent.worker.codes.dense import Changes, DenseVector
from decent.worker.codes.sparse import SparseVector
from decent.worker.continuous import drift
from decent.worker.continuous.blocks import ENOUGH_SHARE, LEAST_COLLECTORS
from decent.worker.continuous.budget import MOST_BITS, SendBudget
from decent.worker.continuous.outbox import Outbox
from decent.worker.continuous.replica import Replica
from decent.worker.continuous.screen import ROUNDING, OutlierDecision
from decent.worker.continuous.shares import UpdateWeight, WeightedWorker, update_weight_of
from decent.worker.continuous.step_size import (
    OPPOSED_SITES,
    RARE,
    SGD_APART,
    warmup_progress,
)
from decent.worker.deferred import Action
from decent.worker.means.screening import BEHIND, LAG
from decent.worker.progress import ProgressTracker
from decent.worker.slots import Array
from decent.worker.step_wait import StepWait
from decent.worker.wire import messages as m

GRACE_S = 0.5
"""no update is sent while a peer lacks one for two rounds, two round trips and this time"""
ARRIVAL_S = 0.004
"""the time between two looks at whether the values of a piece have arrived from a GPU"""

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
FORK_SENT = 0.03
"""A fork's difference counts as sent when this share of its squared norm is left."""


def end_s(training_s: float) -> float:
    """Return the time allowed for sending the remaining changes after `training_s` of training."""
    least, most = END_S
    return min(most, max(least, END_SHARE * training_s))


@dataclass
class SendRound:
    """One pass that sends an update for each model piece, begun after `steps` local steps."""

    steps: int
    seconds: float
    began_s: float
    length: int  # local steps since the round before
    collectors: list[int]  # none if it goes straight to all peers
    bits: int = 0  # for each value in the dense code; 0 in a sparse round
    factor_bits: float = 0.0  # for each value, in a round in factors
    piece: int = 0
    share: float = 1.0  # of the values that it sends, or that the sparse code would in its bits
    found: float = 0.0  # the squared norm of the changes from which it has sent
    left: float = 0.0  # the squared norm of what it has not sent
    norm: float = 0.0  # the squared norm of the common model

    @property
    def interval(self) -> float:
        """The local steps from one update of a value to the next, in rounds like this one."""
        return self.length / self.share


@dataclass
class FlushRequest:
    """A request to send all changes up to `step`, with a deadline and a limit on rounds."""

    step: int
    end_s: float
    rounds: float = FLUSH_ROUNDS


class Sender:
    """Selects, encodes and paces the updates that one worker sends."""

    def __init__(self, replica: Replica, progress: ProgressTracker, wait: StepWait) -> None:
        self.weight = 1.0
        self.round_s = 0.0
        """the planned duration of the latest round"""
        self.next_step = 1
        """the local step after which the next round begins"""
        self.ending = False
        """whether training is over"""
        self.done = False
        """whether the rounds after the training are over too"""
        self.flushed = 0
        """the run's step of the latest flush that is complete"""
        self._sends_sum = False  # in the latest turn
        self._flush: FlushRequest | None = None
        self._replica = replica
        self._context = replica.context
        self._progress = progress
        self._wait = wait
        self._has_straggled = False  # so its difference has the changes of many steps
        self.fork_left = 0.0  # the unsent share of what it has learned during a split
        self._has_script_written = False  # to the parameters, apart from optimizer steps
        self._round: SendRound | None = None
        self._outbox = Outbox(replica)
        self._budget = SendBudget(
            replica, self._outbox.limit, lambda: self.ending or self.is_flushing
        )
        self._began_s: float | None = None  # when the first round began
        self._end_s: float | None = None  # when the last round has to begin
        self._has_dropped_rest = False
        self._planned_steps = 1  # of the latest round
        self._was_timed = False  # whether the time of a step was known when that was planned
        self._round_step = 0  # the local step at which the latest round began
        self._traced_step = -math.inf
        self._waits = False  # for the guard of the state
        self._difference: tuple[Changes, int] | None = None  # of the next piece; replica's version

    @property
    def effective_weight(self) -> float:
        """This worker's weight in the average; 0 without a current model, or with outliers."""
        replica = self._replica
        is_reading = not replica.complete and (replica.came_late or replica.catches_up)
        is_behind = is_reading or self._context.staleness.is_behind
        return 0.0 if is_behind or replica.screen.dropped else self.weight

    @property
    def needs_mean(self) -> bool:
        """True if the common model lacks much of what this worker has learned."""
        return self._context.stats.unsent_share > NOTABLY_UNSENT and not self._has_dropped_rest

    def weights(self) -> list[float]:
        """Return the weights of this worker and of the peers that are not dead."""
        statuses = [other.status for other in self._replica.peers_not_dead]
        return [self.weight, *(each.weight for each in statuses if each is not None)]

    def end(self, sends_rest: bool) -> None:
        """Note that training is over. Without `sends_rest`, the merge sends unsent changes."""
        self.ending = True
        self.done = not sends_rest
        if self.done and not self._has_dropped_rest:  # the merge takes all that is left
            self._context.stats.unsent_share = 0.0
        self._round = None
        self._difference = None

    def leave_rest_to_mean(self) -> None:
        """Send nothing after the training if a mean follows anyway, and a round would delay it."""
        if self.needs_mean and self._began_s is not None:
            self.done |= self.round_s > end_s(self._context.now_s - self._began_s)

    def flush(self, within_s: float) -> None:
        """Start to send all unsent changes, for at most this time or until the next step."""
        self._flush = FlushRequest(self._progress.step, self._context.now_s + within_s)
        if self._replica.screen.holds:
            self._context.deferred.run("judge", self.recheck_held_changes, self._context.now_s)

    def hurry(self) -> None:
        """Send the latest step at once and at full speed, because workers wait for it."""
        self.next_step = self._context.clock.steps
        self._outbox.is_paced = False
        self._outbox.free_s = -math.inf

    @property
    def is_hurrying(self) -> bool:
        return not self._outbox.is_paced

    @property
    def _hurried_bits(self) -> int:
        return 2 if self._wait.has_spare_time else 1

    def drop_rest(self) -> None:
        """Give up the unsent changes, and what was proposed to this worker."""
        self._replica.load_common_model()
        self._has_dropped_rest = True

    @property
    def is_flushing(self) -> bool:
        return self._flush is not None and self._flush.step == self._progress.step

    @property
    def _has_flushed(self) -> bool:
        return 0 < self.flushed == self._progress.step

    @property
    def _has_work(self) -> bool:
        """True if changes of this worker are to be sent."""
        is_due = self._context.clock.steps >= self.next_step
        return bool(self._round or self.ending or self.is_flushing or is_due)

    def resume_final_flush(self) -> None:
        """Resume sending after the end of training, because there are new unsent changes."""
        self.done = False
        self._end_s = None

    def next_s(self) -> float:
        """Return the time at which `poll` has to be called next."""
        replica = self._replica
        if self._difference is not None and not self._waits:
            return -math.inf
        if self._waits or self.done or not replica.can_send or replica.screen.holds:
            return math.inf
        next_s = max(self._outbox.free_s, -math.inf if self._has_work else self._sum_due_s)
        is_later = next_s > self._context.now_s  # then all peers need not be looked at yet
        return next_s if is_later or self._peers_keep_up() else math.inf

    def poll(self) -> None:
        """Send the next update if it is due."""
        now_s = self._context.now_s
        if self._difference is None and self.next_s() <= now_s:
            self._waits = True
            # Sums and pieces take turns, so that neither can keep the other from the link.
            self._sends_sum = self._sum_due_s <= now_s and not (self._sends_sum and self._has_work)
            action = self._send_sum if self._sends_sum else self._measure_next_piece
            self._context.deferred.run("difference", action, now_s)
        if self._difference is not None and not self._waits:
            self._encode_update(*self._difference)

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
                sent_s = self._outbox.sent_s.get((status.root, status.counts[me] + 1), math.inf)
                overdue_s = sent_s + 2 * (self.round_s + other.round_trip_s) + GRACE_S
                # A status that has waited in the peer's uplink does not show that the peer is late.
                if status.counts[me] < count and other.status_s > overdue_s:
                    return False
        return True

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
        return not self.ending and bool(ended) and 2 * sum(ended) >= sum(self.weights())

    def _has_ended_early(self, status: m.Status) -> bool:
        """Return whether a peer has finished training at a much earlier step than this worker's."""
        report = self._progress.reports.get(status.src)
        step = status.steps + (report.training.ahead if report else 0)
        return status.stage != m.Stage.TRAINING and step < (1 - BEHIND) * self._progress.step

    @property
    def _has_just_caught_up(self) -> bool:
        return self._context.now_s < self._replica.caught_up_s + 2 * self.round_s + GRACE_S

    def update_weight(self) -> UpdateWeight:
        """Return how much this worker's updates count, from all workers' weights and speeds."""
        members = [WeightedWorker(self.weight, self._progress.report())]
        for other in self._replica.peers_not_dead:
            status = None if other.is_ignored else other.status
            # Those that have caught up together are one side of a split, and share its weight.
            if status is not None and status.catches_up and not self._has_just_caught_up:
                continue
            if status is not None and status.weight and not self._has_ended_early(status):
                members.append(
                    WeightedWorker(status.weight, self._progress.reports.get(status.src))
                )
        if not self._context.limits.weighs_by_speed:
            members = [WeightedWorker(each.weight, None) for each in members]
        return update_weight_of(members)

    # one piece: look at it, encode it, send it

    def _measure_next_piece(self) -> None:
        """Compute the unsent changes in the next model piece, and check them for outliers."""
        self._waits = False
        replica = self._replica
        if self.done or not replica.can_send:
            return
        if self._round is None or self._round.piece >= len(replica.common.spans):
            self._round = self._begin_round()  # a model that was read may have fewer pieces
        round = self._round
        chunks = replica.common.chunks[round.piece]
        if self._context.handover.is_under_way(chunks, round.steps) and not self.ending:
            self._outbox.free_s = self._context.now_s + ARRIVAL_S
            round.began_s += ARRIVAL_S
            return
        self._ask_for_next_pieces(round)
        changes = self.measure_unsent_changes(round.piece)
        if changes is None:
            return
        round.norm += changes.common_norm**2
        if self.passes_outlier_check():
            self._difference = changes, replica.version

    def _ask_for_next_pieces(self, round: SendRound) -> None:
        """In a round of several steps, have each piece copied shortly before it is sent."""
        handover = self._context.handover
        step_s = self._context.clock.step_s
        if round.seconds > step_s * handover.interval:
            pieces = self._replica.common.chunks
            count = math.ceil(len(pieces) * handover.lag * step_s / round.seconds)
            coming = pieces[round.piece + 1 : round.piece + 1 + count]
            if coming:
                handover.ask_for(range(coming[0].start, coming[-1].stop))

    def measure_unsent_changes(self, piece: int) -> Changes | None:
        """Record the size of a model piece's unsent changes, for outlier detection.

        Return the changes. If training has diverged, stop this worker and return None.
        """
        replica = self._replica
        if self.ending:
            replica.set_aside(piece, None)
        changes = replica.unsent_changes(piece)
        if changes.reach(LARGEST * 2**16):
            self._context.fail_diverged()
            return None
        context = self._context
        chunks = replica.common.chunks[piece]
        step = context.handover.steps_in(chunks, context.clock.steps)
        written = context.take_written(chunks)
        replica.screen.measure(
            piece,
            changes.values,
            changes.common_norm,
            step,
            written,
            self._planned_steps,
            changes.norm,
        )
        return changes

    def passes_outlier_check(self) -> bool:
        """Check whether the latest change is an outlier, and return whether it may be sent."""
        replica = self._replica
        context = self._context
        steps = context.clock.steps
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
            self._round = None
            self.next_step = steps + 1
        return decision is OutlierDecision.SEND

    def recheck_held_changes(self) -> None:
        """Decide again whether changes that were held as outliers may be sent."""
        if self._replica.screen.holds and self._replica.complete:
            self.passes_outlier_check()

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
            is_too_late = self.is_flushing and self._context.clock.steps > LAG
            if is_too_late or not part.share:
                return False
        return bool(status.root)

    def _encode_update(self, changes: Changes, version: int) -> None:
        """Encode a piece's changes and send them. Encoding may be slow, so it holds no lock."""
        difference = changes.values
        self._difference = None
        round = self._round
        if round is None or version != self._replica.version:
            return
        if changes.reach(LARGEST):
            self._context.fail_diverged()
            return
        is_straggler = self._is_straggler()
        self._has_straggled |= is_straggler
        part = self.update_weight()
        weight = part.share
        report = self._replica.screen.report
        self._has_script_written |= report.written
        if not report.written:  # what a script has written is no step
            is_long = self._has_straggled or self.fork_left > FORK_SENT
            weight = part.share if is_long else part.factor
            weight *= self._replica.step_size.gain * self._replica.drift.update_scale
        aside = None
        cut: Array | float = 0.0
        is_usual = weight and not (report.written or is_straggler or self.ending)
        if self._replica.drift.is_corrected and is_usual:
            before = self._replica.aside.get(round.piece)
            lag = 0 if self.is_hurrying else self._context.handover.lag
            pace = self._progress.pace
            aside, cut = drift.next_error_feedback(before, difference, report.step, lag, pace)
            changes = Changes.of(difference, changes.common_norm, changes.has_zeros)
        send_dense = None
        send_selected = None
        if weight and not is_straggler:
            send_dense = self._encode_dense(round, changes, weight)
            if send_dense is None:
                select = self._select_proposals if round.collectors else self._select_update
                send_selected = select(round, difference, weight)

        def send() -> None:
            self._waits = False
            if self._round is not round or version != self._replica.version:
                return
            self._replica.subtract_sent_changes(round.piece)
            self._replica.set_aside(round.piece, aside, cut)
            if send_selected is not None:
                send_selected()
            if send_dense is not None:
                send_dense()
            else:
                self._replica.screen.note_unsent(round.piece, difference)
                round.left += float(difference @ difference)
            if send_selected or send_dense:
                round.found += changes.norm**2
                self._context.stats.values_sent += difference.size
            round.piece += 1
            if round.piece == len(self._replica.common.spans):
                self._end_round(round)

        self._waits = True
        self._context.deferred.run("update", send, self._context.now_s)

    def _encode_dense(self, round: SendRound, changes: Changes, weight: float) -> Action | None:
        """Return a callback that broadcasts `changes` in signs or factors, if these are to be used.

        The error is not written out, which saves a pass over memory.
        """
        if not (round.bits or round.factor_bits):
            return None
        replica = self._replica
        rate = self._budget.bytes_per_second(round.seconds)
        link_bits = 8 * rate * round.seconds / replica.slots.values  # may have fallen in this round
        unit = UNIT / weight
        if round.factor_bits:
            bits = min(round.factor_bits, link_bits)
            coded = replica.coder.in_factors(round.piece, changes, bits, unit)
        elif link_bits < 1 / 2 and not self.is_hurrying:
            return None
        else:
            coded = replica.coder.in_signs(changes, round.bits, unit)
        if coded is None:
            return None
        vector = coded.vector
        assert not isinstance(vector, SparseVector)
        error = math.sqrt(coded.left) * changes.norm

        def send() -> None:
            replica.screen.note_dense_error(round.piece, changes.values, vector, unit, error)
            round.left += error**2
            if isinstance(vector, DenseVector):  # factors send a part of every value
                round.share = sparse.density_for_bits(vector.bits)
            if round.piece in replica.aside:  # then the sent part has to leave its buffer
                replica.return_sent_changes(round.piece, vector, unit)
            self._outbox.send_update(round.piece, coded, weight, rate)
            if round.factor_bits:
                self._context.stats.count_factors(changes.values.size, coded.payload.nbytes)
            done = replica.common.spans[round.piece].stop / replica.slots.values
            affordable_s = round.began_s + done * self._budget.work_s(round.factor_bits)
            if not self.is_hurrying:
                self._outbox.free_s = max(self._outbox.free_s, affordable_s)

        return send

    def _select_update(self, round: SendRound, difference: Array, weight: float) -> Action | None:
        """Take the largest values out of `difference`; return a callback that broadcasts them."""
        rate = self._budget.bytes_per_second(round.seconds)
        round.share = self._broadcast_fraction(rate, round.seconds, difference.size)
        encoded = sparse.encode_within(difference, round.share, UNIT / weight, self._outbox.limit)
        if encoded is None:
            return None
        encoded.vector.add_to(difference, -UNIT / weight)
        return partial(self._outbox.send_update, round.piece, encoded, weight, rate)

    def _broadcast_fraction(self, rate: float, round_s: float, size: int) -> float:
        if self.is_hurrying:
            return sparse.density_for_bits(self._hurried_bits)
        if self._sum_due_s < math.inf:  # the sums need the other half
            rate /= 2
        return self._budget.broadcast_density(rate, round_s, size)

    # collectors (see `blocks`)

    @property
    def can_aggregate(self) -> bool:
        """True if this worker is available to aggregate its peers' updates for some blocks."""
        replica = self._replica
        if not replica.is_large or self._context.limits.merges_whole:
            return False
        is_pausing = self.ending or self.is_flushing or self._has_flushed
        return replica.can_send and not (is_pausing or replica.screen.holds)

    def _choose_collectors(self, round_s: float) -> list[int]:
        """Return the workers that aggregate the next round's updates; [] to broadcast directly."""
        if not self.can_aggregate:
            return []
        peers = [each.src for each in self._replica.statuses(same_root=True) if each.collects]
        rate = self._budget.bytes_per_second(round_s)
        share = self._broadcast_fraction(rate, round_s, self._replica.common.size(0))
        if share >= ENOUGH_SHARE or 1 + len(peers) < LEAST_COLLECTORS:
            return []
        return sorted([self._context.me, *peers])

    def _select_proposals(
        self, round: SendRound, difference: Array, weight: float
    ) -> Action | None:
        """Take the largest values out of `difference`; return a callback that sends each block's
        values to the worker that aggregates it."""
        blocks = self._replica.blocks
        rate = self._budget.bytes_per_second(round.seconds)
        for_each = self._replica.slots.values / len(round.collectors)
        round.share = self._budget.block_density(rate, round.seconds, for_each)
        proposals = {}
        for block in blocks.of_piece(round.piece):
            values = difference[block.offset :: blocks.per_piece]
            encoded = sparse.encode_within(values, round.share, UNIT / weight, self._outbox.limit)
            if encoded is not None:
                encoded.vector.add_to(values, -UNIT / weight)
                proposals[block] = encoded
        if not proposals:
            return None
        return partial(self._outbox.send_to_collectors, proposals, round.collectors, weight, rate)

    @property
    def _sum_due_s(self) -> float:
        """The time at which the next block's aggregated updates are to be broadcast."""
        if self._has_dropped_rest or (self._has_flushed and not self.ending):
            return math.inf
        return self._replica.sums.due_s

    def _send_sum(self) -> None:
        """Broadcast the largest values of the next block's aggregated updates."""
        self._waits = False
        replica = self._replica
        if self.done or not replica.can_send or self._sum_due_s == math.inf:
            return
        block, total = next(iter(replica.sums.of_block.items()))
        rounds_s = [self.round_s, *(each.round_s for each in replica.statuses())]
        round_s = max(median(rounds_s), self._budget.fastest_round_s)
        rate = self._budget.bytes_per_second(round_s)
        share = self._budget.block_density(rate, round_s, replica.sums.parameter_count)
        np.clip(total.values, -LARGEST, LARGEST, out=total.values)
        encoded = sparse.encode_within(total.values, share, UNIT, self._outbox.limit)
        due_s = max(total.due_s + round_s, self._context.now_s + round_s / 2)
        replica.sums.subtract(block, None if encoded is None else encoded.vector, due_s)
        if encoded is not None:
            self._outbox.send_sum(block, encoded, rate)

    # data that differ

    @property
    def _waits_for_all(self) -> bool:
        return len(self._wait.awaited) >= len(self._replica.live_peers) > 0

    def _staleness(self) -> float:
        """Estimate the staleness of an update, in steps of the fastest worker."""
        if self._waits_for_all:
            return 0.0
        way_s = max(
            (other.round_trip_s / 2 for other in self._replica.live_peers), default=math.inf
        )
        reports = self._progress.all_reports()
        steps_s = [each.step_s for each in reports if each.step_s] or [self.round_s]
        if self._progress.training.site:  # all have the pace of the slowest
            steps_s = [max(steps_s)]
        steps = max(self._planned_steps, self._context.handover.lag)
        return (steps * max(steps_s) + way_s) / min(steps_s)

    def _watch_drift(self, round: SendRound) -> None:
        """Decide after a round whether the next one corrects drift."""
        replica = self._replica
        stats = self._context.stats
        replica.data_differ = self._progress.data_differ
        if replica.step_size.power and replica.data_differ and not self._has_script_written:
            delay = self._staleness() + bool(round.collectors) * self._planned_steps
            planned = self._progress.training.planned
            done = self._progress.step / planned if planned else drift.LATEST_BEGIN
            is_adam = replica.step_size.power == 1
            would_help = round.interval < RARE / 2 and not (is_adam and self._waits_for_all)
            replica.drift.on_round(delay, replica.step_size.opposition if would_help else 0, done)
        else:
            replica.drift.stop()
        replica.screen.scale = replica.drift.update_scale
        stats.drift_rounds += replica.drift.is_corrected

    # rounds

    def _begin_round(self) -> SendRound:
        context = self._context
        if self._began_s is None:
            self._began_s = context.now_s
        least_s = self._budget.least_round_s
        step_s = context.clock.step_s or least_s
        # The time of a step is wrong for a while after a worker has jumped to the others' step.
        steps = max(math.ceil(least_s / step_s), context.handover.interval)
        steps = 1 if self.is_hurrying else min(steps, 2 * self._planned_steps)
        self._planned_steps = steps
        seconds = max(least_s, steps * step_s)
        # One step that has included an evaluation or a sleep says little about the next.
        if self._was_timed or context.woke_s > -math.inf:
            seconds = min(seconds, 1.5 * (self.round_s or least_s))
        self._was_timed = bool(context.clock.step_s)
        if self.ending:
            seconds = max(least_s, min(END_ROUND_S, self.round_s))
        if self.ending and self._end_s is None:
            self._end_s = context.now_s + end_s(context.now_s - self._began_s) - seconds
        self.round_s = min(seconds, m.LONGEST_S)
        length = max(1, context.clock.steps - self._round_step)
        self._round_step = context.clock.steps
        self.next_step = context.clock.steps + steps
        seconds = self.round_s
        if self.is_flushing and not self.ending:  # no longer than the processor needs for it
            seconds = min(seconds, max(least_s, self._budget.sparse_model_s))
        if self.is_hurrying:
            bits = self._hurried_bits if self._replica.has_dense_code else 0
            return SendRound(context.clock.steps, seconds, context.now_s, length, [], bits)
        collectors = self._choose_collectors(seconds)
        round = SendRound(context.clock.steps, seconds, context.now_s, length, collectors)
        if not collectors:
            self._choose_code(round, min(step_s, self.round_s))
        return round

    def _choose_code(self, round: SendRound, step_s: float) -> None:
        """Turn a round that was planned for the sparse code into one in factors or in signs."""
        least_s = self._context.handover.interval * step_s
        sparse_s = max(self.round_s, self._budget.least_round_s)
        # The correction of drift, and the step size of sites, are made for the other codes.
        may_factor = not (self._progress.data_differ or self._context.limits.sites)
        if may_factor and (plan := self._budget.plan_factors(least_s, self._bit_transfer_s())):
            round.factor_bits = plan.bits
        elif plan := self._budget.plan_dense(least_s, sparse_s):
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

    def _is_late(self, deadline_s: float) -> bool:
        if self.ending and self._context.stats.unsent_share > MUCH_UNSENT:
            # A peer that reads the model takes the link from the updates.
            deadline_s = max(deadline_s, self._replica.read_s)
        return max(self._context.now_s, self._outbox.free_s) >= deadline_s

    def _count_flush_round(self, flush: FlushRequest, round: SendRound, is_all_sent: bool) -> None:
        flush.rounds -= round.bits or round.share / sparse.density_for_bits(MOST_BITS)
        if is_all_sent or self._is_late(flush.end_s) or flush.rounds <= 0:
            self.flushed = flush.step
            self._flush = None

    def _end_round(self, round: SendRound) -> None:
        context = self._context
        stats = context.stats
        self._round = None
        if self.is_hurrying and round.steps == context.clock.steps:
            self._outbox.is_paced = True
            self._wait.tell()
            if 2 * len(self._wait.awaited) >= len(self._replica.live_peers):
                self._replica.give_up_held()  # their updates take its place during the wait
        is_all_sent = round.left <= ROUNDING**2 * round.norm or not self.weight
        self.fork_left *= min(1.0, round.left / round.found) if round.found else 0.0
        if not self._has_dropped_rest:
            stats.sent_squared += max(0.0, round.found - round.left)
            stats.unsent_share = 0.0
            if round.found and not is_all_sent:  # else more time would not help
                stats.unsent_share = round.left / (round.left + stats.sent_squared)
        is_all_sent &= self._sum_due_s == math.inf
        if self._flush is not None and self.is_flushing and round.steps == context.clock.steps:
            self._count_flush_round(self._flush, round, is_all_sent)
        if self._end_s is not None:
            self.done = is_all_sent or self._is_late(self._end_s)
            self._outbox.free_s = max(self._outbox.free_s, context.now_s + round.seconds / 8)
        is_sparse = not (round.bits or round.factor_bits)
        self._budget.on_round(round.seconds, context.now_s - round.began_s if is_sparse else 0.0)
        stats.dense_rounds += bool(round.bits)
        stats.last_distance = math.sqrt(round.left)
        among = [status.src for status in self._replica.statuses(same_root=True)]
        if not self.ending:
            self._watch_drift(round)
            self._update_step_size(round, 1 + len(among))
        if not among:
            return
        stats.means += 1
        self._budget.count_bottleneck(len(round.collectors))
        stats.shared_steps = max(stats.shared_steps, round.steps)
        if round.steps >= self._traced_step + 10:
            self._traced_step = round.steps
            context.trace("mean", number=stats.means - 1, among=sorted([context.me, *among]))

    def _update_step_size(self, round: SendRound, workers: int) -> None:
        """Rescale the learning rate and the updates after a round with `workers` participants."""
        step_size = self._replica.step_size
        corrects_drift = self._replica.drift.is_corrected
        training = self._progress.training
        part = self.update_weight()
        machines = min(workers, part.machines)
        if training.part is not None and step_size.power < 1:  # as on all the data, with SGD
            machines = 1.0
        elif training.site and step_size.power < 1:
            machines = min(machines, max(1.0, SGD_APART / round.interval))
        elif training.site and self._waits_for_all:
            machines *= OPPOSED_SITES
        warm = warmup_progress(self._progress.step, training.planned)
        has_no_gain = corrects_drift or bool(round.collectors)
        step_size.on_round(round.share, round.length, machines, warm, has_no_gain)
        stats = self._context.stats
        stats.speed = part.speed if self._progress.is_speed_known else 1.0
        stats.lr_factor = step_size.lr_factor * (drift.LR_FACTOR if corrects_drift else 1.0)
        self._context.set_lr_factor(stats.lr_factor)
