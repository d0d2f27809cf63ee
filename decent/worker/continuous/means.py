"""Continuous means: all workers add their changes to one common model, a little at a time.

    a       the common model, the same at all workers
    d_i     x_i − a, the changes of worker i that a does not have yet
    q_i     d_i in one of the `codes`, as the links allow
    w_i     the factor of its updates: at equal speeds, its share of all weights (see `shares`)

    worker i sends w_i·q_i to all others, and does     a ← a + w_i·q_i     x_i ← x_i + w_i·q_i − q_i
    each other worker j does, whenever that arrives    a ← a + w_i·q_i     x_j ← x_j + w_i·q_i

So Σ w_i·x_i does not change, and what is not sent stays in the parameters. (`step_size` may
multiply w_i by a gain, `held` delays the change of x_i, and `drift` may keep d_i apart from the
parameters.) Sums do not depend on their order (see `common`), so the workers need not agree on
rounds or on who is alive. They wait for each other only briefly, if at all (`step_wait`).

In a large run, updates take a second hop through collectors (see `blocks`).

At the end, each worker sends what is left of its difference, for a limited time. When all have the
same updates, the final merge only confirms by a checksum that they have the same model. If the
merge is cheap (`Limits.merges_whole`), it takes the exact mean of all x_i instead. If much is
unsent, it takes their mean on a coarse grid, which costs far fewer bits than sending all the rest.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace as replace_fields
from typing import Any

import msgspec
from msgspec.structs import replace

from decent.errors import ProtocolError
from decent.worker.codes.common import Vector
from decent.worker.codes.tensors import Shapes, Tensors
from decent.worker.context import Context
from decent.worker.continuous.drift import ErrorFeedback
from decent.worker.continuous.held import HeldPart
from decent.worker.continuous.history import StoredUpdate, UpdateHistory
from decent.worker.continuous.recovery import Recovery
from decent.worker.continuous.replica import PeerState, Pieces, Replica
from decent.worker.continuous.sender import Sender
from decent.worker.continuous.step_size import StepSize
from decent.worker.means.reduction import TreeAllReduce
from decent.worker.peers.peer import Peer
from decent.worker.progress import ProgressTracker
from decent.worker.slots import Array, Slots
from decent.worker.step_wait import StepWait
from decent.worker.wire import messages as m

STATUS_S = 0.05
"""the least time between two statuses, unless the worker has reached another stage"""
PROMPT_STATUSES = 16
"""A large run sends so many statuses without its usual pause, so that link rates rise early."""

DETOUR_BEATS = 2
"""A silent peer counts for so many heartbeats more, in which a path through others may be found."""


class ContinuousMeans:
    """Keeps a worker's model close to all `peers` by streaming updates during training.

    `on_joined(steps)` is called when a worker that had no parameters has read those of a peer,
    with its number of steps. `lr_power` is described in `StepSize`. Of workers that begin with
    different parameters, those with the highest `generation` count.
    """

    def __init__(
        self,
        context: Context,
        slots: Slots,
        peers: Mapping[int, Peer],
        progress: ProgressTracker,
        wait: StepWait,
        on_joined: Callable[[int], None],
        lr_power: float = 0.0,
        generation: int = 0,
        shapes: Shapes = (),
    ) -> None:
        self.context = context
        self.replica = Replica(context, slots, peers, lr_power, Tensors(shapes))
        self.sender = Sender(self.replica, progress, wait)
        self.recovery = Recovery(self.replica, self._on_model_downloaded)
        self.merges_coarsely = False
        """whether this worker gives the merge its own model, because much was unsent"""
        self.loaded_at = 0  # the run's step at which the common model replaced its parameters
        self._on_joined = on_joined
        self._progress = progress
        self._wait = wait
        self._generation = generation
        self._begins = True  # with its own parameters as the common model
        self._expects_restored = False
        self._merges = False  # the final merge has been asked for
        self._fixed = False  # its contribution to that is, so the common model changes no more
        self._report: m.Report | None = None  # on that contribution
        self._decoded: dict[int, tuple[StoredUpdate, Vector]] = {}
        """by origin, its next update"""
        self._status_s = -math.inf  # when the latest status was sent
        self._has_news = False  # since then
        self._statuses_with_news = 0
        self._pause_s = STATUS_S  # until news are sent
        self._look_for_gaps_s = -math.inf
        self._announced: tuple[object, ...] = ()  # what peers have to learn of at once
        self._stalled_s: float | None = None  # since when only missing updates delay the merge

    @property
    def weight(self) -> float:
        """The weight of this worker in the average of the models."""
        return self.sender.weight

    @weight.setter
    def weight(self, weight: float) -> None:
        self.sender.weight = weight

    # the start

    def start(self) -> None:
        """Make the initial parameters the common model, unless another one is to be used."""
        if self._begins:
            self.replica.begin_history(self._generation)

    def begin_download(self) -> None:
        """Read the common model from a peer, and use it as parameters. Call this before `start`."""
        self._begins = False
        self.recovery.has_parameters = False

    def skip_download(self) -> None:
        """Go to the final merge without a common model."""
        self.recovery.has_parameters = True
        self.replica.discard_common_model()
        self._fixed = True

    def rejoin_after_restart(self, up_to_date: bool) -> None:
        """Rejoin a run in progress after this worker has restarted.

        Parameters from a peer are `up_to_date`; those from a checkpoint are used only until the
        common model has been downloaded.
        """
        self._begins = False
        self.replica.came_late = True
        self.replica.start_again()

    def _on_model_downloaded(self, source: m.Status | None, kept: bool) -> None:
        if source is not None and not self.recovery.has_parameters:
            self._on_joined(source.steps)
        self.sender.fork_left = float(kept)
        if not kept:
            self.loaded_at = max(self._progress.step, self._progress.step_to_join_at())
        if kept and not self._merges_whole_models:
            self.sender.resume_final_flush()
        self._has_news = True

    # weights that a script has restored

    def expect_restored(self) -> None:
        """Stop sending, and choose the next generation before a peer can have begun it."""
        self._expects_restored = True
        self._generation = self.replica.history.generation + 1

    def on_restored(self) -> None:
        """Make the parameters the common model. Peers that have restored nothing will read it."""
        replica = self.replica
        self._expects_restored = False
        self.recovery.reading = None
        replica.divide_model(replica.pieces)
        replica.step_size = StepSize(replica.workers, replica.slots.values, replica.step_size.power)
        replica.begin_history(self._generation)

    # time passes

    def poll(self) -> None:
        """Send the updates, retransmission requests and status messages that are due."""
        if not (self._fixed or self._expects_restored):
            self._count_sleep_as_outage()
            self.recovery.poll()
            if self.replica.screen.holds and self.replica.complete and self._has_news:
                self.context.deferred.run("judge", self._recheck_held_changes, self.context.now_s)
            if self._held_due_s <= self.context.now_s:
                self.context.deferred.run("held", self._give_up_held, self.context.now_s)
            self.sender.poll()
            if self._merges and self._has_final_updates():
                self.context.deferred.run(
                    "fix", self._freeze_merge_contribution, self.context.now_s
                )
        if self.context.now_s >= self._next_status_s():
            self._send_status()

    def next_s(self) -> float:
        """Return the time at which `poll` has to be called next."""
        if self._fixed or self._expects_restored:
            return self._next_status_s()
        return min(
            self._next_status_s(), self._held_due_s, self.sender.next_s(), self.recovery.next_s()
        )

    def _count_sleep_as_outage(self) -> None:
        """Go on without the peers that miss this worker, because it has slept.

        They are not silent here yet. But they count their steps in full, so the histories fork.
        """
        context = self.context
        if context.now_s > context.woke_s + context.limits.dead_s:
            return
        for other in self.replica.peers_not_dead:
            is_overdue = other.status_s < min(
                context.woke_s, context.now_s - context.limits.silent_s
            )
            if is_overdue and not other.is_ignored:
                self._stop_counting(other.peer.id)

    @property
    def _held_due_s(self) -> float:
        is_blocked = self.replica.screen.holds or self.context.deferred.waiting
        return math.inf if is_blocked else self.replica.held.due_s

    def _give_up_held(self) -> None:
        self.replica.give_up_held(self.context.now_s)

    def _recheck_held_changes(self) -> None:
        if not self._fixed:
            self.sender.recheck_held_changes()

    # statuses

    @property
    def _current_stage(self) -> m.Stage:
        if self._fixed:
            return m.Stage.FIXED
        if self.sender.done and self.replica.can_send:
            return m.Stage.SENT
        return m.Stage.ENDING if self.sender.ending else m.Stage.TRAINING

    def _urgent_status_fields(self) -> tuple[object, ...]:
        replica = self.replica
        return (
            self._current_stage,
            replica.history.root,
            replica.complete,
            replica.catches_up,
            replica.screen.holds,
            self.sender.flushed,
            self.sender.can_aggregate,
            self.context.greetings,
        )

    @property
    def _min_status_interval_s(self) -> float:
        """The minimum interval between status messages while a large run trains. It grows with the
        number of workers, so that the message rate stays constant."""
        if self._statuses_with_news < PROMPT_STATUSES:
            return 0.0
        is_usual = self.replica.is_large and not (self.sender.ending or self.replica.screen.holds)
        return STATUS_S * self.replica.workers if is_usual else 0.0

    def _next_status_s(self) -> float:
        if self._urgent_status_fields() != self._announced:
            return -math.inf
        beat_s = max(self.context.limits.beat_s, self._min_status_interval_s)
        if not self._has_news:
            return self._status_s + beat_s
        pause_s = max(self._pause_s, self._min_status_interval_s)
        if pause_s < beat_s:
            # Statuses alone can fill a slow uplink, so they become rarer while it has a queue.
            queue_s = min((other.link.excess_s for other in self.replica.live_peers), default=0.0)
            pause_s = max(pause_s, min(beat_s, 2 * queue_s))
        return self._status_s + pause_s

    def _send_status(self) -> None:
        context = self.context
        replica = self.replica
        history = replica.history
        self._status_s = context.now_s
        self._statuses_with_news += self._has_news
        self._has_news = False
        self._announced = self._urgent_status_fields()
        screen = replica.screen
        fields: dict[str, Any] = {
            "sent_s": context.now_s,
            "root": history.root,
            "generation": history.generation,
            "complete": replica.complete,
            "counts": history.counts,
            "forgotten": history.evicted_counts,
            "stage": self._current_stage,
            "weight": self.sender.effective_weight if self.recovery.has_parameters else 0.0,
            "steps": context.clock.steps,
            "report": screen.dated_report,
            "recent": screen.recent,
            "round_s": self.sender.round_s,
            "flushed": self.sender.flushed,
            "forks": tuple(replica.breaks.forks),
            "yields": replica.breaks.yields,
            "checks": history.model_version.checks if any(replica.breaks.forks) else (),
            "catches_up": replica.catches_up,
            "needs_mean": self.sender.needs_mean or self.merges_coarsely,
            "collects": self.sender.can_aggregate,
            "dropped": context.stats.left_out.get(str(context.me), 0),
        }
        # A dead peer gets none. It could adopt forks that this worker goes on with (see `breaks`).
        for other in replica.peers_not_dead:
            if other.peer.is_handshake_complete and not other.peer.gone:
                context.send(other.peer.id, m.Status, receipt=other.meter.receipt, **fields)
        self._forget_updates()

    def _on_status(self, other: PeerState, status: m.Status) -> None:
        before = other.status
        lists = status.counts, status.forgotten, status.forks, status.checks or status.counts
        if any(len(each) != self.replica.workers for each in lists):
            self.context.refuse(f"a status of worker {status.src} for another number of workers")
            return
        if status.report.worker != status.src or (before and status.sent_s < before.sent_s):
            return
        self.replica.breaks.on_status(status)
        self.recovery.compare_histories(other, status, may_yield=not self._fixed)
        queued_s = other.meter.on_message(status.sent_s, self.context.now_s)
        other.status_s = self.context.now_s - queued_s
        if status.receipt is not None:
            is_damped = self.context.stats.dense_rounds + self.context.stats.factored_values > 0
            other.link.on_receipt(status.receipt, other.round_trip_s, is_damped)
            nbytes = status.receipt.timing.rate * status.receipt.timing.planned_s
            self._wait.on_transfer(status.src, nbytes, status.receipt.delay_s)
        if status.dropped > (before.dropped if before else 0):
            self.context.count_outlier_update(status.src, left_out=True)
        history = self.replica.history
        lacks_too_much = not all(map(int.__le__, status.forgotten, history.counts))
        has_both = status.complete and self.replica.complete
        if has_both and status.root == history.root and not lacks_too_much:
            self.context.stats.exchanged_s[str(status.src)] = round(self.context.now_s, 3)
        self._has_news |= self.replica.screen.holds  # it may decide what this worker does
        # A new peer, or one that holds a change, waits for this worker's status. A script's worker
        # answers at once, and that of a task at its next heartbeat.
        is_waiting = before is None or status.report.held_at is not None
        if is_waiting and self._progress.training.part is not None:
            self._has_news = True

    def _forget_updates(self) -> None:
        """Forget the updates that no peer will ask for."""
        history = self.replica.history
        statuses = [other.status for other in self.replica.peers_not_dead]
        counts = [each.counts for each in statuses if each and each.root == history.root]
        if len(counts) == len(statuses):
            history.evict_acknowledged([*counts, *self.replica.breaks.awaited_counts(history)])

    def exclude(self, dead: set[int]) -> None:
        """Forget what is known about workers that are dead or have restarted."""
        others = self.replica.others
        for worker in dead & others.keys():
            other = others[worker]
            self.replica.breaks.begin(other.peer, other.status, other.link.rate)
            others[worker] = PeerState(other.peer, is_ignored=True)

    def send_heartbeats(self) -> None:
        """Send nothing, as all workers hear each other anyway. Give up those without a detour."""
        limits = self.context.limits
        since_s = self.context.now_s - limits.silent_s - DETOUR_BEATS * limits.beat_s
        for other in self.replica.peers_not_dead:
            if other.peer.state == "silent" and other.peer.heard_s < since_s:
                self._stop_counting(other.peer.id)

    def trees(self) -> Iterable[TreeAllReduce]:
        return ()

    def on_silence(self, peer: int) -> None:
        """Stop counting on a silent peer at once, if no other could pass on its messages."""
        if not any(each.peer.state == "alive" for each in self.replica.peers_not_dead):
            self._stop_counting(peer)

    def _stop_counting(self, peer: int) -> None:
        """Go on without a peer, unless it is a site: nobody goes on without that."""
        other = self.replica.others.get(peer)
        is_counted = other is not None and other.status is not None and not other.is_ignored
        if other and is_counted and self.context.limits.sites is None:
            other.is_ignored = True
            self.replica.breaks.begin(other.peer, other.status, other.link.rate)

    # messages of peers

    def receive(self, message: m.ContinuousMessage, payload: Array | None) -> None:
        """Handle a message of a peer."""
        other = self.replica.others[message.src]
        if isinstance(message, m.Status):
            self._on_status(other, message)
        elif isinstance(message, m.Missing):
            self.recovery.on_missing(message)
        elif isinstance(message, m.Read):
            self.recovery.on_read(message)
        elif self._fixed or payload is None:
            return
        elif isinstance(message, m.Values):
            self.recovery.on_values(message, payload)
        elif other.is_ignored or self.context.is_peer_behind(message.src):
            return
        elif isinstance(message, m.Update):
            self._on_update(other, message, payload)
        elif isinstance(message, m.Proposal):
            self._on_proposal(other, message, payload)
        if not self._fixed and self.context.now_s >= self._look_for_gaps_s:
            self.recovery.note_gaps()
            if self.replica.is_large:  # where that takes long, and messages are many
                self._look_for_gaps_s = self.context.now_s + self.context.limits.beat_s

    def _on_proposal(self, other: PeerState, proposal: m.Proposal, payload: Array) -> None:
        replica = self.replica
        if not replica.complete or proposal.root != replica.history.root:
            return
        try:
            block = replica.blocks.find_by_id(proposal.block)
            vector = replica.blocks.decode(block, proposal.layers, payload)
        except ProtocolError as error:
            self.context.refuse(str(error))
            return
        if proposal.seq <= other.proposals.get(block, 0):
            self.context.stats.duplicates += 1
            return
        other.proposals[block] = proposal.seq
        replica.accumulate_block_update(proposal.src, block, vector)

    def _on_update(self, other: PeerState, update: m.Update, payload: Array) -> None:
        content = update.content
        replica = self.replica
        if update.timing is not None:
            other.meter.on_update(update.timing, self.context.now_s)
            longest_s = min(update.timing.planned_s, self.context.limits.beat_s)
            self._pause_s = max(STATUS_S, longest_s)
        self._has_news = True
        is_from_fork = other.status is not None and update.yields < other.status.yields
        if not content.root or content.root != replica.history.root or is_from_fork:
            return
        try:
            if content.origin >= replica.workers:
                raise ProtocolError("malformed update: it names a worker that is not in the run")
            entry = StoredUpdate(content, payload.copy())  # its memory may belong to a socket
            vector = replica.decode(*entry)
        except ProtocolError as error:
            self.context.refuse(str(error))
            return
        if not replica.history.buffer_update(entry):
            self.context.stats.duplicates += 1
        elif content.number == replica.history.origins[content.origin].count + 1:
            self._decoded[content.origin] = entry, vector
            self.context.deferred.run("updates", self._apply_updates, self.context.now_s)

    def _apply_updates(self) -> None:
        """Apply the buffered updates that are next in their senders' sequences."""
        replica = self.replica
        while not self._fixed and (entry := replica.history.next_in_order()) is not None:
            content = entry.content
            if content.previous != replica.history.origins[content.origin].check:
                # Its origin has restarted, and has used a number again of which it did not know.
                replica.discard_common_model()
                self.recovery.reading = None
                break
            decoded, vector = self._decoded.pop(content.origin, (None, None))
            if decoded is not entry or vector is None:
                vector = replica.decode(content, entry.payload)
            replica.apply(entry, vector)
            self._has_news = True
            self._stalled_s = None
            self.context.keep_alive()

    # meetings

    @property
    def synchronised_step(self) -> int:
        """The current step if all workers' updates up to that step are applied here, else 0.

        A peer that is further need not flush, and one without samples has nothing to send. The
        last updates of a lost worker may have reached only some peers, which pass them on.
        """
        step = self._progress.step
        replica = self.replica
        if self.sender.flushed != step or not replica.can_send:
            return 0
        counts = replica.history.counts
        absent = [k for k, other in replica.others.items() if other.peer.state != "alive"]
        for other in replica.live_peers:
            status = other.status
            report = self._progress.reports.get(other.peer.id)
            if status is None or report is None:
                return 0
            part = report.training.part
            if part is None or part.restore.is_waiting or other.is_ignored or status.catches_up:
                continue
            trains = part.share or part.is_due_before(step)
            if not trains or status.steps + report.training.ahead > step:
                continue
            has_sent = status.flushed >= step or status.stage >= m.Stage.SENT
            origins = [status.src, *absent]
            if not has_sent or any(status.counts[k] > counts[k] for k in origins):
                return 0
        return step

    @property
    def needs_mean(self) -> bool:
        """True if the common model lacks much of what this worker or a peer has learned."""
        return self.sender.needs_mean or any(each.needs_mean for each in self.replica.statuses())

    @property
    def delays_meetings(self) -> bool:
        """True while this step's updates are on their way. A meeting is cheaper after them."""
        has_flushed = self.sender.is_flushing or self.sender.flushed == self._progress.step
        return has_flushed and not (self.sender.ending or self.synchronised_step)

    def drop_unsent_changes(self) -> None:
        """Give up the changes that this worker has not sent."""

        def drop() -> None:
            if self.replica.complete:
                self.sender.drop_rest()

        self.context.deferred.run("drop", drop, self.context.now_s)

    # the end

    @property
    def _merges_whole_models(self) -> bool:
        """True if the final merge takes the mean of the workers' own parameters."""
        return self._merges and (self.context.limits.merges_whole or not any(self.sender.weights()))

    def leave(self) -> None:
        """Send what is left of this worker's changes, because it leaves before the merge."""
        self.sender.end(sends_rest=True)

    def received_by(self) -> list[int] | None:
        """Return the peers that acknowledged all our updates, or None while we still wait."""
        me = self.context.me
        count = self.replica.history.origins[me].count
        statuses = self.replica.statuses(same_root=True)
        if self.replica.screen.holds or not self.replica.can_send:
            return []
        if self.sender.done and all(each.counts[me] >= count for each in statuses):
            return [each.src for each in statuses]
        return None

    def end(self) -> None:
        """Note that training is over, and the final merge follows."""
        if not self._merges:
            self._merges = True
            self.sender.end(sends_rest=not self._merges_whole_models)
            self.sender.leave_rest_to_mean()

    @property
    def open(self) -> bool:
        """True until the last updates are applied, so that the final merge has to wait."""
        return not self._fixed

    def _has_final_updates(self) -> bool:
        """Return whether all workers have sent their last update, and this one has them all."""
        replica = self.replica
        lacks_model = self.context.staleness.lacks_model
        statuses = [each.status for each in replica.peers_not_dead if not lacks_model(each.peer.id)]
        if not self.sender.done or not replica.can_send:
            return False
        if any(each is None or each.stage < m.Stage.SENT for each in statuses):
            self._stalled_s = None
            return False
        history = replica.history
        lacks = any(
            each.root != history.root or any(map(int.__gt__, each.counts, history.counts))
            for each in statuses
            if each is not None and each.complete
        )
        may_come = any(
            any(map(int.__gt__, each.counts, history.counts))
            and all(map(int.__le__, each.forgotten, history.counts))
            for each in replica.statuses(same_root=True)
        )
        if self._stalled_s is None or may_come:
            self._stalled_s = self.context.now_s
        # With different common models the merge sends them whole, which only takes longer.
        return not lacks or self.context.now_s > self._stalled_s + self.context.limits.dead_s

    def _freeze_merge_contribution(self) -> None:
        """Decide what this worker contributes to the final merge."""
        if self._fixed or not self._has_final_updates():
            return
        self.merges_coarsely = self.needs_mean and not self._merges_whole_models
        if self._merges_whole_models or self.merges_coarsely:
            self.replica.give_up_held()
            self._report = self._report_unsent_changes()
        else:
            self.replica.load_common_model()
        self._fixed = True

    def _report_unsent_changes(self) -> m.Report:
        """Measure each piece's unsent changes, and return the outlier report of the largest."""
        screen = self.replica.screen
        reports = [screen.report] if screen.holds else []
        for piece in range(len(self.replica.common.spans)):
            self.context.keep_alive()
            self.sender.measure_unsent_changes(piece)
            reports.append(screen.report)
        largest = max(reports, key=lambda each: (each.degree, each.change))
        return replace(largest, step=self.context.clock.steps)

    def prepare_merge(self, merge: TreeAllReduce) -> None:
        """Set up the final `merge` to average whole models, or only to compare their checksums."""
        merge.report = self._report
        if self._report is None and (merge.offered or self.replica.complete):
            merge.encoding = replace_fields(merge.encoding, reference=merge.vector, is_result=True)

    def common_pieces(self) -> Iterator[tuple[int, Array]]:
        """Yield each piece of the common model with its start; without one, of the parameters."""
        replica = self.replica
        for piece, span in enumerate(replica.common.spans):
            own = replica.slots.array[0, span]
            is_usable = replica.complete and not replica.catches_up
            yield span.start, replica.common.values(piece) if is_usable else own

    # checkpoints

    def state(self) -> dict[str, Any]:
        """Return the state for a checkpoint. An unfinished model download is not saved."""
        replica = self.replica
        return {
            "history": replica.history.state() if replica.complete else None,
            "common": replica.common.pieces if replica.complete else [],
            "dense pieces": int(replica.pieces),
            "forks": replica.breaks.forks,
            "catches up": replica.catches_up,
            "usual": replica.screen.usual,
            "ratio": replica.step_size.ratio,
            "drifts": replica.drift.is_wanted,
            "aside": [[piece, *aside] for piece, aside in replica.aside.items()],
            "proposed": [[piece, *vector] for piece, vector in replica.proposed.items()],
            "held": [
                [msgspec.to_builtins(part.entry.content), part.entry.payload, part.factor]
                for part in replica.held.parts
            ],
            **replica.sums.state(),
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue from a checkpoint, whose parameters are in the slots already."""
        replica = self.replica
        self._begins = False
        replica.divide_model(Pieces(state["dense pieces"]))
        replica.breaks.forks = state["forks"]
        if state["catches up"]:
            self.recovery.begin_catching_up()
        replica.screen.usual = state["usual"]
        replica.step_size.ratio = state["ratio"]
        replica.drift.is_wanted |= state["drifts"]
        replica.aside = {piece: ErrorFeedback(*fields) for piece, *fields in state["aside"]}
        replica.proposed = {piece: (at, values) for piece, at, values in state["proposed"]}
        replica.sums.restore(state)
        for content, payload, factor in state["held"]:
            entry = StoredUpdate(msgspec.convert(content, m.Content), payload)
            replica.held.parts.append(HeldPart(entry, replica.decode(*entry), factor))
        if state["history"] is not None:
            replica.history = UpdateHistory.restored(state["history"], replica.history.room)
            replica.common.set_pieces(list(state["common"]))
            replica.complete = True
            replica.reset_outlier_baseline()
