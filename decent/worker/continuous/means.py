"""All-to-all averaging: workers add their changes to one common model, a little at a time.

    a       the common model, the same at all workers
    d_i     x_i − a, the changes of worker i that a does not have yet
    q_i     d_i in one of the `codes`, as the links allow
    w_i     the factor of its updates: at equal speeds, its share of all weights (see `shares`)

    worker i sends w_i·q_i to all others, and does     a ← a + w_i·q_i     x_i ← x_i + w_i·q_i − q_i
    each other worker j does, whenever that arrives    a ← a + w_i·q_i     x_j ← x_j + w_i·q_i

So Σ w_i·x_i does not change, and what is not sent stays in the parameters. (`step_size` may
multiply w_i by a gain, `own` delays the change of x_i, and `drift` may keep d_i apart from the
parameters.) In a large run, updates take a second hop through collectors (see `stripes`).

At the end, each worker sends what is left of its difference, for a limited time. When all have the
same updates, the final merge only confirms by a checksum that they have the same model. If the
merge is cheap (`Limits.merges_whole`), it takes the exact mean of all x_i instead. If much is
unsent, it takes their mean on a coarse grid, which costs far fewer bits than sending all the rest.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from decent.errors import ProtocolError
from decent.worker.codes.tensors import Shapes, Tensors
from decent.worker.codes.vectors import UNIT, Vector
from decent.worker.context import Context
from decent.worker.continuous.history import StoredUpdate
from decent.worker.continuous.recovery import Recovery
from decent.worker.continuous.replica import PeerState, Replica
from decent.worker.continuous.sender import Sender
from decent.worker.continuous.statuses import Statuses
from decent.worker.continuous.step_size import StepSize
from decent.worker.means.reduction import TreeAllReduce
from decent.worker.peers.peer import Peer
from decent.worker.progress import ProgressTracker
from decent.worker.slots import Array, Slots
from decent.worker.step_wait import StepWait
from decent.worker.wire import messages as m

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
        self._rest = self.sender.rest
        self._statuses = Statuses(self.replica, self.sender, self.recovery, progress, wait)
        self._generation = generation
        self._begins = True  # with its own parameters as the common model
        self._expects_restored = False
        self._merges = False  # the final merge has been asked for
        self._report: m.Report | None = None  # on its contribution to that
        self._decoded: dict[int, tuple[StoredUpdate, Vector]] = {}
        """by origin, its next update"""
        self._has_postponed_updates = False  # until the store has caught up
        self._look_for_gaps_s = -math.inf
        self._stalled_s: float | None = None  # since when only missing updates delay the merge

    @property
    def weight(self) -> float:
        return self.sender.scale.weight

    @weight.setter
    def weight(self, weight: float) -> None:
        self.sender.scale.weight = weight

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
        self._rest.is_fixed = True

    def rejoin_after_restart(self, up_to_date: bool) -> None:
        """Rejoin a run after a restart. Even parameters that are `up_to_date` only stand in."""
        self._begins = False
        self.replica.came_late = True
        self.replica.start_again()

    def _on_model_downloaded(self, source: m.Status | None, kept: bool) -> None:
        if source is not None and not self.recovery.has_parameters:
            self._on_joined(source.steps)
        self.sender.scale.fork_left = float(kept)
        if not kept:
            self.loaded_at = max(self._progress.step, self._progress.step_to_join_at())
        if kept and not self._merges_whole_models:
            self._rest.resume()
        self._statuses.has_news = True

    # weights that a script has restored

    def expect_restored(self) -> None:
        """Stop sending, and choose the next generation before a peer can have begun it."""
        self._expects_restored = True
        self.sender.abandon_round()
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
        context = self.context
        self.sender.outbox.send_due()
        if self.replica.is_beginning:
            return
        if not (self._rest.is_fixed or self._expects_restored):
            self._count_sleep_as_outage()
            if self._has_postponed_updates:
                context.deferred.run("updates", self._apply_updates, context.now_s)
            self.recovery.poll()
            if self.replica.screen.holds and self.replica.complete and self._statuses.has_news:
                context.deferred.run("judge", self._recheck_held_changes, context.now_s)
            if self._held_due_s <= context.now_s:
                context.deferred.run("held", self._give_up_held, context.now_s)
            self.sender.poll()
            if self._merges and self._has_final_updates():
                context.deferred.run("fix", self._freeze_merge_contribution, context.now_s)
        if context.now_s >= self._statuses.next_s() and not self.replica.is_beginning:
            self._statuses.send(self.merges_coarsely)

    def next_s(self) -> float:
        next_s = self.sender.outbox.next_s()
        if self.replica.is_beginning:
            return next_s
        next_s = min(next_s, self._statuses.next_s())
        if self._rest.is_fixed or self._expects_restored:
            return next_s
        return min(next_s, self._held_due_s, self.sender.next_s(), self.recovery.next_s())

    def _count_sleep_as_outage(self) -> None:
        """Go on without the peers that miss this worker, because it has slept.

        They are not silent here yet. But they count their steps in full, so the histories fork.
        """
        context = self.context
        if context.now_s > context.woke_s + context.limits.dead_s:
            return
        since_s = min(context.woke_s, context.now_s - context.limits.silent_s)
        for other in self.replica.peers_not_dead:
            is_overdue = other.status_s < since_s
            if is_overdue and not other.is_ignored:
                self.replica.stop_counting(other.peer.id)

    @property
    def _held_due_s(self) -> float:
        is_blocked = self.replica.screen.holds or self.context.deferred.waiting
        return math.inf if is_blocked else self.replica.own.held_until_s

    def _give_up_held(self) -> None:
        self.replica.own.give_up_held(self.context.now_s)

    def _recheck_held_changes(self) -> None:
        if not self._rest.is_fixed:
            self.sender.recheck_held_changes()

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
                self.replica.stop_counting(other.peer.id)

    def trees(self) -> Iterable[TreeAllReduce]:
        return ()

    def on_silence(self, peer: int) -> None:
        """Stop counting on a silent peer at once, if no other could pass on its messages."""
        if not self.replica.live_peers:
            self.replica.stop_counting(peer)

    # messages of peers

    def receive(self, message: m.ContinuousMessage, payload: Array | None) -> None:
        other = self.replica.others[message.src]
        if isinstance(message, m.Status):
            self._statuses.receive(other, message)
        elif isinstance(message, m.Missing):
            self.recovery.on_missing(message)
        elif isinstance(message, m.Read):
            self.recovery.on_read(message)
        elif self._rest.is_fixed or payload is None:
            return
        elif isinstance(message, m.Values):
            self.recovery.on_values(message, payload)
        elif other.is_ignored or self.context.is_peer_behind(message.src):
            return
        elif isinstance(message, m.Update):
            self._on_update(other, message, payload)
        elif isinstance(message, m.Proposal):
            self.replica.on_proposal(other, message, payload)
        if not self._rest.is_fixed and self.context.now_s >= self._look_for_gaps_s:
            self.recovery.note_gaps()
            if self.replica.is_large:  # where that takes long, and messages are many
                self._look_for_gaps_s = self.context.now_s + self.context.limits.beat_s

    def _on_update(self, other: PeerState, update: m.Update, payload: Array) -> None:
        content = update.content
        replica = self.replica
        if update.timing is not None:
            other.meter.on_update(update.timing, self.context.now_s)
        self._statuses.on_update(update.timing)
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
        replica = self.replica
        self._has_postponed_updates = False
        while not self._rest.is_fixed and (entry := replica.history.next_in_order()) is not None:
            self._has_postponed_updates = replica.is_backlogged
            if self._has_postponed_updates:
                break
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
            self._statuses.has_news = True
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
        if self._rest.flushed != step or not replica.can_send:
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
        return self._rest.needs_mean or any(each.needs_mean for each in self.replica.statuses())

    @property
    def delays_meetings(self) -> bool:
        """True while this step's updates are on their way. A meeting is cheaper after them."""
        has_flushed = self._rest.is_flushing or self._rest.flushed == self._progress.step
        return has_flushed and not (self._rest.is_ending or self.synchronised_step)

    def drop_unsent_changes(self) -> None:
        """Give up the changes that this worker has not sent, and what was proposed to it."""

        def drop() -> None:
            if self.replica.complete:
                self.replica.load_common_model()
                self._rest.is_dropped = True

        self.context.deferred.run("drop", drop, self.context.now_s)

    # the end

    @property
    def _merges_whole_models(self) -> bool:
        """True if the final merge takes the mean of the workers' own parameters."""
        scale = self.sender.scale
        return self._merges and (self.context.limits.merges_whole or not any(scale.weights()))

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
        if self._rest.is_sent and all(each.counts[me] >= count for each in statuses):
            return [each.src for each in statuses]
        return None

    def end(self) -> None:
        """Note that training is over, and the final merge follows."""
        if not self._merges:
            self._merges = True
            self.sender.end(sends_rest=not self._merges_whole_models)
            self._rest.leave_to_mean(self.sender.round_s)

    @property
    def open(self) -> bool:
        return not self._rest.is_fixed

    def _has_final_updates(self) -> bool:
        """Return whether all workers have sent their last update, and this one has them all."""
        replica = self.replica
        lacks_model = self.context.staleness.lacks_model
        statuses = [each.status for each in replica.peers_not_dead if not lacks_model(each.peer.id)]
        if not self._rest.is_sent or not replica.can_send:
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
        if self._rest.is_fixed or not self._has_final_updates():
            return
        self.merges_coarsely = self.needs_mean and not self._merges_whole_models
        if self._merges_whole_models or self.merges_coarsely:
            self.replica.own.give_up_held()
            self._report = self.sender.report_unsent_changes()
        else:
            self.replica.load_common_model()
        self._rest.is_fixed = True
        self.context.read_model_now()

    def prepare_merge(self, merge: TreeAllReduce) -> None:
        """Set up the final `merge` to average whole models, or only to compare their checksums."""
        merge.report = self._report
        if self._report is None and (merge.offered or self.replica.complete):
            merge.encoding = replace(merge.encoding, reference=merge.vector, is_result=True)

    def common_pieces(self) -> Iterator[tuple[int, Array]]:
        """Yield each piece of the common model with its start; without one, of the parameters.

        Call this only while training waits.
        """
        replica = self.replica
        array = replica.slots.array
        if replica.complete and not replica.is_recovering:
            for span, integers in zip(replica.common.spans, replica.common.read_now(), strict=True):
                yield span.start, np.multiply(integers, UNIT, dtype=array.dtype)
        else:
            self.context.read_model_now()
            yield from ((span.start, array[0, span]) for span in replica.common.spans)

    # checkpoints

    def state(self) -> dict[str, Any]:
        return self.replica.state()

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue from a checkpoint, whose parameters are in the slots already."""
        self._begins = False
        if state["catches up"]:
            self.recovery.begin()
        self.replica.restore(state)
