"""Bring a worker's common model up to date: with updates that it has missed, or as a whole.

A worker reads the whole model of a peer in these cases:

    it has none                   it has joined late, or has restarted
    no peer keeps what it lacks   it was away for long (see `breaks`)
    it cannot take back its own   it has trained apart for long
    the peer's is of a later      most scripts have written new values (see `screen`)
    generation
    neither can follow the other  they began with different parameters. The one with far fewer
                                  steps reads, or else the higher number

A worker that has trained about as much as its source keeps its own parameters. Their difference to
the new common model is then sent like any other, so the two sides are averaged.
"""

import math
from collections.abc import Callable

from decent.worker.continuous.history import BATCH, UpdateHistory, UpdatesFromWorker
from decent.worker.continuous.replica import PeerState, Replica
from decent.worker.continuous.transfer import ModelDownload, ModelSnapshot, Run, runs_of
from decent.worker.means.screening import BEHIND
from decent.worker.slots import Array
from decent.worker.wire import messages as m
from decent.worker.wire.frames import largest_payload

FEW_STEPS = 20
"""the number of steps that a worker may always lag without counting as outdated"""
IN_FLIGHT = 2
"""A worker has recovered if it lacks at most so many rounds of each peer's updates."""
BACKLOG = 0.25
"""A long transfer has kept its sources from sending their own changes, and a further weight would
dilute these. So the reader goes without one for this share of that time more."""
UNREAD_S = 10.0
"""a snapshot is given up after this time without a request"""


class Recovery:
    """Fetches missed updates or the whole model for a `replica`, and serves peers that need them.

    `on_complete(source, kept)` is called when the whole model has been read, or this worker has
    recovered: with the status of a source, and whether it has kept its own parameters.
    """

    def __init__(
        self, replica: Replica, on_complete: Callable[[m.Status | None, bool], None]
    ) -> None:
        self.reading: ModelDownload | None = None
        self.has_parameters = True
        """false while a worker that has joined waits for its first model"""
        self._replica = replica
        self._context = replica.context
        self._on_complete = on_complete
        self._snapshots: dict[int, ModelSnapshot] = {}  # by the peer that reads it
        self._cut_off_from: set[int] = set()  # peers that have forgotten what this worker lacks
        self._keeps = False  # its parameters, when it has read a model
        self._had = 0  # the most updates before it took any back, until it has recovered
        self._began_s = math.inf  # the present transfer, of updates or of the model
        self._counts_from_s = -math.inf  # when this worker may have a weight again after it
        self._led_s = -math.inf  # when it last had an up-to-date peer to follow
        self._give_up_s = math.inf  # if it has no parameters by then
        self._choose_at_s = -math.inf  # when to look again for a peer with a better model

    @property
    def _runs(self) -> list[Run]:
        slots = self._replica.slots
        limit = largest_payload(slots.chunk, slots.array.dtype)
        return runs_of(self._replica.common, limit)

    def next_s(self) -> float:
        reading_s = math.inf if self.reading is None else self.reading.next_s()
        ask_at_s = min([origin.ask_at_s for origin in self._replica.history.origins])
        return min(reading_s, self._give_up_s, ask_at_s)

    def poll(self) -> None:
        """Request overdue updates, and start or continue a model download if one is needed."""
        now_s = self._context.now_s
        if now_s > self._replica.read_s + UNREAD_S:
            self._snapshots.clear()
        for worker, origin in enumerate(self._replica.history.origins):
            if origin.ask_at_s <= now_s:
                self._ask_for_updates(worker, origin)
        if self.reading is not None and not self._can_continue_download(self.reading):
            self._abort_download()
        if self.reading is None and (now_s >= self._choose_at_s or not self._replica.complete):
            self._choose_source()
            if self._replica.is_large:  # where that takes long, and polls are many
                self._choose_at_s = now_s + self._context.limits.beat_s
        if self.reading is not None:
            self.reading.poll()
        if not self.has_parameters:
            self._check_join_timeout()
        if self._context.staleness.is_behind and sum(self._replica.history.counts) > self._had:
            self._keeps = False  # even if the peers that it is behind are lost now
        if self._replica.is_recovering and self._has_recovered():
            self._context.deferred.run("recovered", self._finish, now_s)

    # after a break

    def compare_histories(self, other: PeerState, status: m.Status, may_yield: bool) -> None:
        """Decide from a peer's new status whether to ignore that peer, or to follow its history."""
        was_apart = other.is_ignored or other.status is None or other.status.yields != status.yields
        other.status = status
        replica = self._replica
        breaks = replica.breaks
        staleness = self._context.staleness
        is_behind = self._context.is_peer_behind(status.src)
        is_comparable = status.complete and replica.complete and status.root == replica.history.root
        has_forked = is_comparable and was_apart and breaks.has_forked(status)
        # Until a peer has heard that this side went on alone, it may yet do the same.
        may_fork = is_comparable and other.is_ignored and breaks.is_unaware(status)
        may_fork &= not staleness.lag
        other.is_ignored = has_forked or may_fork or (is_behind and status.complete)
        if is_behind or not is_comparable:
            return
        is_stale = staleness.is_behind and (has_forked or staleness.lag > 1)
        if may_yield and (is_stale or (has_forked and breaks.has_to_yield(status))):
            other.is_ignored = False
            if has_forked or not replica.is_recovering:
                self._yield_to(status)
        if not other.is_ignored:
            breaks.merge(status)

    def _yield_to(self, status: m.Status) -> None:
        """Take back the updates that a peer's history will never have, and recover from it."""
        replica = self._replica
        me = self._context.me
        self._context.trace("catching up", peer=status.src)
        origins = range(replica.workers) if replica.breaks.has_forked(status) else [me]
        self._adopt_history_of(status)
        self.begin()
        replica.own.drop_held()
        replica.stripes.sums.clear()
        statuses = replica.statuses(same_root=True)
        for worker in origins:
            source = max([status, *statuses], key=lambda each: each.counts[worker])
            if not replica.take_back(worker, source):
                replica.discard_common_model()
                return

    def begin(self) -> None:
        """Keep the parameters apart until the common model has the peers' updates."""
        self._replica.is_recovering = True
        self._keeps = True
        self._had = max(self._had, sum(self._replica.history.counts))
        self._led_s = self._context.now_s
        self._began_s = max(0.0, self._context.now_s)

    def _adopt_history_of(self, status: m.Status) -> None:
        """Ignore the peers that have yet to follow the history of `status`, as this worker does."""
        breaks = self._replica.breaks
        breaks.adopt(status)
        for other in self._replica.others.values():
            other.is_ignored |= other.status is not None and breaks.has_forked(other.status)

    @property
    def _is_led(self) -> bool:
        """Whether a peer on the same branch of updates has the whole model, and is not behind."""
        statuses = self._replica.statuses(same_root=True)
        return any(each.complete and not each.catches_up for each in statuses)

    def _has_recovered(self) -> bool:
        replica = self._replica
        if not replica.complete:
            return False
        statuses = replica.statuses(same_root=True)
        if self._is_led:
            self._led_s = self._context.now_s
        elif self._context.now_s < self._led_s + self._context.limits.dead_s:
            return False
        allowed = IN_FLIGHT * len(replica.common.spans)
        counts = [count + allowed for count in replica.history.counts]
        if not all(all(map(int.__le__, each.counts, counts)) for each in statuses):
            self._began_s = min(self._began_s, self._context.now_s)
            return False
        self._end_transfer()
        have_sent_all = all(each.stage >= m.Stage.SENT or each.catches_up for each in statuses)
        return have_sent_all or self._context.now_s >= self._counts_from_s

    def _end_transfer(self) -> None:
        """Note the time for the sources' backlog, which grows on while another worker reads."""
        now_s = self._context.now_s
        if now_s - self._began_s > self._context.limits.dead_s:
            self._counts_from_s = now_s + BACKLOG * (now_s - self._began_s)
        if all(each.complete for each in self._replica.statuses()):
            self._began_s = math.inf

    def _finish(self) -> None:
        if self._replica.is_recovering and self._replica.complete:
            self._replica.is_recovering = False
            self._replica.breaks.recovered_s = self._context.now_s
            # Without a leader, the common model may still lack all that was taken back.
            if self._is_led:
                self._keeps &= not self._context.staleness.is_behind
                self._had = 0
            self._go_on(None, kept=self._keeps)
            self._keeps = False

    def _go_on(self, source: m.Status | None, kept: bool) -> None:
        """Go on from the common model, which replaces the parameters unless they are `kept`."""
        if kept:
            self._replica.reset_outlier_baseline()
        else:
            self._replica.load_common_model()
        self._on_complete(source, kept)
        if any(self._context.staleness.is_recent(s.standing) for s in self._replica.statuses()):
            self._context.staleness.on_taken(None, 1.0)

    # single updates

    def note_gaps(self) -> None:
        """Plan to ask for the updates that peers have, and this worker has not."""
        now_s = self._context.now_s
        statuses = self._replica.statuses(same_root=True)
        for worker, origin in enumerate(self._replica.history.origins):
            if origin.count + 1 in origin.early or origin.attempts:
                continue
            if origin.asked_until <= origin.count < origin.overdue_until:
                origin.ask_at_s = now_s  # the next batch
            elif origin.early and origin.asked_until <= origin.count:  # links keep the order
                origin.ask_at_s = min(origin.ask_at_s, now_s + self._context.limits.retry_least_s)
            elif origin.early or any(each.counts[worker] > origin.count for each in statuses):
                origin.ask_at_s = min(origin.ask_at_s, now_s + self._retry_timeout_s(worker))

    def _retry_timeout_s(self, worker: int) -> float:
        other = self._replica.others.get(worker)
        patience_s = self._context.limits.retry_least_s
        if other is not None and other.status is not None and other.peer.state == "alive":
            patience_s += 2 * (other.status.round_s + other.round_trip_s)
        return min(patience_s, 2 * self._context.limits.retry_most_s)

    def _ask_for_updates(self, worker: int, origin: UpdatesFromWorker) -> None:
        origin.ask_at_s = math.inf
        statuses = self._replica.statuses(same_root=True)
        ahead = [each for each in statuses if each.counts[worker] > origin.count]
        if not ahead or origin.count + 1 in origin.early:
            origin.attempts = 0
            origin.overdue_until = 0
            return
        wait_s = self._retry_timeout_s(worker) * 2 ** min(origin.attempts // 3, 8)
        origin.ask_at_s = self._context.now_s + min(wait_s, self._context.limits.retry_most_s)
        if self._may_be_queued(worker, origin):
            return
        able = [each for each in ahead if each.forgotten[worker] <= origin.count]
        if able:
            able.sort(key=lambda each: each.src != worker)
            source = able[origin.attempts % len(able)]
            origin.source = source.src
            origin.probed_s = None
            if origin.count >= origin.overdue_until:
                origin.overdue_until = min(origin.early, default=source.counts[worker] + 1) - 1
            origin.asked_until = min(origin.count + BATCH, origin.overdue_until)
            self._context.send(
                source.src,
                m.Missing,
                root=source.root,
                origin=worker,
                first=origin.count + 1,
                last=origin.asked_until,
            )
            self._context.stats.repeated += origin.asked_until - origin.count
        elif origin.attempts:  # the first time, a peer that has them may not have said so yet
            self._cut_off_from.update(each.src for each in ahead)
        origin.attempts += 1

    def _may_be_queued(self, worker: int, origin: UpdatesFromWorker) -> bool:
        """Return whether the next update of `worker` may still come, and then probe its link."""
        context = self._context
        is_asked_for = origin.count < origin.asked_until
        if not is_asked_for and (origin.early or origin.count < origin.overdue_until):
            return False
        sender = origin.source if is_asked_for and origin.source is not None else worker
        other = self._replica.others.get(sender)
        if other is None or other.peer.state != "alive":
            return False
        if origin.probed_s is None:
            origin.probed_s = context.now_s
        if context.probed_s.get((sender, False), -math.inf) >= origin.probed_s:
            return False
        context.send(sender, m.Probe, asked_s=context.now_s, answer=False)
        origin.ask_at_s = context.now_s + context.limits.retry_least_s + other.round_trip_s
        return True

    def on_missing(self, missing: m.Missing) -> None:
        history = self._replica.history
        if missing.root == history.root and missing.origin < self._replica.workers:
            for entry in history.updates_between(missing.origin, missing.first, missing.last):
                fields = {"content": entry.content, "yields": self._replica.breaks.yields}
                self._context.send(missing.src, m.Update, entry.payload, **fields)

    # the whole model

    def on_read(self, read: m.Read) -> None:
        replica = self._replica
        if not replica.complete:
            return
        snapshot = self._snapshots.get(read.src)
        if snapshot is None or (read.begins and not snapshot.can_recover_from(replica.history)):
            usable = (
                each for each in self._snapshots.values() if each.can_recover_from(replica.history)
            )
            snapshot = next(usable, None) or ModelSnapshot(
                replica.common, replica.history, self._runs
            )
            self._snapshots[read.src] = snapshot
        replica.read_s = self._context.now_s
        snapshot.answer(self._context, read)

    def on_values(self, values: m.Values, payload: Array) -> None:
        replica = self._replica
        reading = self.reading
        mark = values.mark
        fits = len(mark.counts) == len(mark.checks) == replica.workers and mark.root
        if reading is None or values.src != reading.source.id or not fits or reading.complete:
            return
        if reading.mark is None:
            reading.mark = mark
            replica.history = UpdateHistory(mark, replica.history.room)
            replica.common.clear()
        elif mark != reading.mark:  # the source has had to take another snapshot
            self._abort_download()
            return
        reading.receive(values, payload, replica.common)
        if reading.complete:
            self._context.deferred.run("read", self._finish_download, self._context.now_s)

    def _finish_download(self) -> None:
        replica = self._replica
        reading = self.reading
        source = None if reading is None else replica.others[reading.source.id].status
        if reading is None or source is None or not reading.complete:
            return
        self.reading = None
        replica.complete = True
        self._end_transfer()
        if not (replica.is_recovering and self.has_parameters):
            self._go_on(source, self._keeps)
        replica.is_recovering |= self._context.now_s < self._counts_from_s
        self._keeps &= replica.is_recovering
        self.has_parameters = True
        self._give_up_s = math.inf

    def _choose_source(self) -> None:
        """Start to download a peer's model, if this worker's copy is missing or outdated."""
        replica = self._replica
        sources = [each for each in replica.statuses() if each.complete]
        sources.sort(key=lambda each: (-each.generation, each.src))
        for status in sources:
            keeps = self._keeps_own_parameters(status) if replica.complete else self._keeps
            if keeps is not None:
                replica.discard_common_model()
                replica.use_pieces_of(status.root)
                self._cut_off_from.clear()
                self._keeps = keeps
                self._began_s = min(self._began_s, self._context.now_s)
                self._adopt_history_of(status)
                source = replica.others[status.src].peer
                self.reading = ModelDownload(self._context, source, self._runs)
                self._context.trace("reading the model", peer=source.id)
                return
        self._cut_off_from.clear()
        if not replica.complete and self.has_parameters and self._is_model_lost():
            self._context.deferred.run("begin", self._restart_from_own_model, self._context.now_s)

    def _keeps_own_parameters(self, status: m.Status) -> bool | None:
        """Decide whether to download a peer's model, and whether to keep our own parameters.

        Return None if no download is needed, True to keep the parameters, and False to replace
        them.
        """
        history = self._replica.history
        if status.generation != history.generation:
            return self._replica.screen.holds if status.generation > history.generation else None
        if status.root == history.root:
            if status.src not in self._cut_off_from:
                return None
            if all(map(int.__le__, history.evicted_counts, status.counts)):
                return not self._context.staleness.is_behind  # the peer has all that it has sent
        if self._context.staleness.is_behind:
            return False
        steps = self._context.clock.steps
        if _is_many_steps_behind(steps, status.steps):
            return False
        if _is_many_steps_behind(status.steps, steps) or status.src > self._context.me:
            return None
        return True

    def _can_continue_download(self, reading: ModelDownload) -> bool:
        status = self._replica.others[reading.source.id].status
        if status is None or not status.complete or self._cut_off_from:
            return False
        if reading.mark is not None and reading.mark.generation < status.generation:
            return False
        if reading.source.state == "silent":
            return not any(each.complete for each in self._replica.statuses())
        return reading.source.state == "alive"

    def _abort_download(self) -> None:
        self.reading = None
        self._replica.discard_common_model()

    def _is_model_lost(self) -> bool:
        """Return whether no worker that may be alive has a common model."""
        statuses = [other.status for other in self._replica.peers_not_dead]
        return all(each is not None and not each.complete for each in statuses)

    def _restart_from_own_model(self) -> None:
        if not self._replica.complete and self.reading is None:
            self._keeps = False
            self._replica.begin_history(self._replica.history.generation)

    def _check_join_timeout(self) -> None:
        context = self._context
        if self.reading is not None:  # whose source is alive
            self._give_up_s = math.inf
        self._give_up_s = min(self._give_up_s, context.now_s + context.limits.start_s)
        if context.now_s >= self._give_up_s:
            context.fail_without_model()


def _is_many_steps_behind(steps: int, others: int) -> bool:
    return steps < (1 - BEHIND) * others - FEW_STEPS
