"""Tell the peers which updates a worker has and how far it is, and take note of their answers."""

import math
from typing import Any

from decent.worker.continuous.recovery import Recovery
from decent.worker.continuous.replica import PeerState, Replica
from decent.worker.continuous.sender import Sender
from decent.worker.progress import ProgressTracker
from decent.worker.step_wait import StepWait
from decent.worker.wire import messages as m

STATUS_S = 0.05
"""the least time between two statuses, unless the worker has reached another stage"""
PROMPT_STATUSES = 16
"""A large run sends so many statuses without its usual pause, so that link rates rise early."""


class Statuses:
    """Sends the statuses of one worker, and receives those of its peers."""

    def __init__(
        self,
        replica: Replica,
        sender: Sender,
        recovery: Recovery,
        progress: ProgressTracker,
        wait: StepWait,
    ) -> None:
        self.has_news = False
        """since the latest status"""
        self._replica = replica
        self._context = replica.context
        self._sender = sender
        self._recovery = recovery
        self._progress = progress
        self._wait = wait
        self._status_s = -math.inf  # when that was sent
        self._statuses_with_news = 0
        self._pause_s = STATUS_S  # until news are sent
        self._announced: tuple[object, ...] = ()  # what peers have to learn of at once

    def on_update(self, timing: m.Timing | None) -> None:
        """Plan to acknowledge a peer's update, at about the time of its next one."""
        self.has_news = True
        if timing is not None:
            self._pause_s = max(STATUS_S, min(timing.planned_s, self._context.limits.beat_s))

    @property
    def _stage(self) -> m.Stage:
        rest = self._sender.rest
        if rest.is_fixed:
            return m.Stage.FIXED
        return m.Stage.ENDING if rest.is_sent and not self._replica.can_send else rest.stage

    def _urgent_status_fields(self) -> tuple[object, ...]:
        replica = self._replica
        return (
            self._stage,
            replica.history.root,
            replica.complete,
            replica.is_recovering,
            replica.screen.holds,
            self._sender.rest.flushed,
            self._sender.can_collect,
            self._context.greetings,
        )

    @property
    def _min_status_interval_s(self) -> float:
        """The minimum interval between status messages while a large run trains. It grows with the
        number of workers, so that the message rate stays constant."""
        if self._statuses_with_news < PROMPT_STATUSES:
            return 0.0
        is_usual = self._replica.is_large and not (
            self._sender.rest.is_ending or self._replica.screen.holds
        )
        return STATUS_S * self._replica.workers if is_usual else 0.0

    def next_s(self) -> float:
        if self._urgent_status_fields() != self._announced:
            return -math.inf
        beat_s = max(self._context.limits.beat_s, self._min_status_interval_s)
        if not self.has_news:
            return self._status_s + beat_s
        pause_s = max(self._pause_s, self._min_status_interval_s)
        if pause_s < beat_s:
            # Statuses alone can fill a slow uplink, so they become rarer while it has a queue.
            queue_s = min((other.link.excess_s for other in self._replica.live_peers), default=0.0)
            pause_s = max(pause_s, min(beat_s, 2 * queue_s))
        return self._status_s + pause_s

    def send(self, merges_coarsely: bool) -> None:
        context = self._context
        replica = self._replica
        history = replica.history
        self._status_s = context.now_s
        self._statuses_with_news += self.has_news
        self.has_news = False
        self._announced = self._urgent_status_fields()
        screen = replica.screen
        fields: dict[str, Any] = {
            "sent_s": context.now_s,
            "root": history.root,
            "generation": history.generation,
            "complete": replica.complete,
            "counts": history.counts,
            "forgotten": history.evicted_counts,
            "stage": self._stage,
            "weight": self._sender.effective_weight if self._recovery.has_parameters else 0.0,
            "steps": context.clock.steps,
            "report": screen.dated_report,
            "recent": screen.recent,
            "round_s": self._sender.round_s,
            "flushed": self._sender.rest.flushed,
            "forks": tuple(replica.breaks.forks),
            "yields": replica.breaks.yields,
            "checks": history.model_version.checks if any(replica.breaks.forks) else (),
            "catches_up": replica.is_recovering,
            "needs_mean": self._sender.rest.needs_mean or merges_coarsely,
            "collects": self._sender.can_collect,
            "dropped": context.stats.left_out.get(str(context.me), 0),
        }
        # A dead peer gets none. It could adopt forks that this worker goes on with (see `breaks`).
        for other in replica.peers_not_dead:
            if other.peer.is_handshake_complete and not other.peer.gone:
                context.send(other.peer.id, m.Status, receipt=other.meter.receipt, **fields)
        self._forget_updates()

    def receive(self, other: PeerState, status: m.Status) -> None:
        replica = self._replica
        context = self._context
        before = other.status
        lists = status.counts, status.forgotten, status.forks, status.checks or status.counts
        if any(len(each) != replica.workers for each in lists):
            context.refuse(f"a status of worker {status.src} for another number of workers")
            return
        if status.report.worker != status.src or (before and status.sent_s < before.sent_s):
            return
        replica.breaks.on_status(status)
        self._recovery.compare_histories(other, status, may_yield=not self._sender.rest.is_fixed)
        queued_s = other.meter.on_message(status.sent_s, context.now_s)
        other.status_s = context.now_s - queued_s
        if status.receipt is not None:
            is_damped = context.stats.dense_rounds + context.stats.factored_values > 0
            other.link.on_receipt(status.receipt, other.round_trip_s, is_damped)
            nbytes = status.receipt.timing.rate * status.receipt.timing.planned_s
            self._wait.on_transfer(status.src, nbytes, status.receipt.delay_s)
        if status.dropped > (before.dropped if before else 0):
            context.count_outlier_update(status.src, left_out=True)
        history = replica.history
        lacks_too_much = not all(map(int.__le__, status.forgotten, history.counts))
        has_both = status.complete and replica.complete
        if has_both and status.root == history.root and not lacks_too_much:
            context.stats.exchanged_s[str(status.src)] = round(context.now_s, 3)
        self.has_news |= replica.screen.holds  # it may decide what this worker does
        # A new peer, or one that holds a change, waits for this worker's status. A script's worker
        # answers at once, and that of a task at its next heartbeat.
        is_waiting = before is None or status.report.held_at is not None
        if is_waiting and self._progress.training.part is not None:
            self.has_news = True

    def _forget_updates(self) -> None:
        history = self._replica.history
        statuses = [other.status for other in self._replica.peers_not_dead]
        counts = [each.counts for each in statuses if each and each.root == history.root]
        if len(counts) == len(statuses):
            history.evict_acknowledged([*counts, *self._replica.breaks.awaited_counts(history)])
