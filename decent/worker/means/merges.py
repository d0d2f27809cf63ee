"""The final merge, and the means of other vectors that follow it. They wait for the means during
the run, of which there are two kinds: `PeriodicAveraging` and `ContinuousMeans`.

A worker that was left out may return. The merge takes it back in a new *revision*, in which the
set of dead workers begins again. That happens at once if no chunk is finished, or if two groups
have left out each other. Otherwise the worker waits until all others have the result, and gets it
from them. So no return costs what was finished.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

from decent.errors import ModelError, NoOtherWorker
from decent.worker.means.meetings import Meetings
from decent.worker.means.reduction import TreeAllReduce
from decent.worker.means.reductions import AllReduceRounds
from decent.worker.means.trees import TreePositions
from decent.worker.peers.peer import Peer
from decent.worker.peers.staleness import FEW
from decent.worker.slots import Array
from decent.worker.wire import messages as m


class RunningMeans(Protocol):
    """The interface shared by periodic and continuous model averaging during training."""

    weight: float

    @property
    def open(self) -> bool:
        """True while averaging is still in progress, so that the final merge has to wait."""

    @property
    def delays_meetings(self) -> bool:
        """True while a meeting has to wait."""

    def poll(self) -> None:
        """Send the averaging messages that are due."""

    def next_s(self) -> float:
        """Return the time at which `poll` has to be called next."""

    def send_heartbeats(self) -> None:
        """Send heartbeats, if this way of averaging needs its own."""

    def trees(self) -> Iterable[TreeAllReduce]:
        """Return the tree all-reduces that this way of averaging currently keeps."""

    def on_silence(self, peer: int) -> None:
        """Note that a peer has become silent."""

    def exclude(self, dead: set[int]) -> None:
        """Continue without the workers `dead`, which may start again later."""

    def rejoin_after_restart(self, up_to_date: bool) -> None:
        """Take part again, with a peer's parameters if `up_to_date`, or else a checkpoint's."""

    def expect_restored(self) -> None:
        """Note that a script is about to replace the parameters."""

    def on_restored(self) -> None:
        """Note that it has done so."""

    def end(self) -> None:
        """Note that training is over."""

    def prepare_merge(self, merge: TreeAllReduce) -> None:
        """Set the compression and the outlier report of the final `merge`. This is called once,
        after all other averaging has finished."""

    def state(self) -> dict[str, Any]:
        """Return the state for a checkpoint."""

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue from a checkpoint."""


@dataclass(eq=False, kw_only=True)
class FinalAllReduces(AllReduceRounds):
    """The all-reduces after training. Round 0 is the final merge of the models."""

    means: RunningMeans
    meetings: Meetings
    prepare: Callable[[TreeAllReduce], None]
    """is called once for the final merge, when all other averaging has finished"""
    freeze: Callable[[], object]
    """is called when the final merge starts to use the parameters"""
    returned: bool = False
    """this worker has restarted. If its peers have merged without it, it has nothing to do"""
    spare: Array | None = None
    """memory of the model's size that the driver lends to a meeting or to the final merge"""
    searches_until_s: float = -math.inf
    """the merge waits so long for dead members that are being looked for"""
    _closes_at_s: float = math.inf
    _revision: int = 0
    _has_rival: bool = False  # a group that has left out this one, and that this one has left out
    _is_too_late: bool = False  # all others have closed without this worker
    _finished: set[int] = field(default_factory=set)  # workers that have closed without this one
    _epochs: dict[int, int] = field(default_factory=dict)  # of the members, when the merge began
    _reported: set[int] = field(default_factory=set)  # rounds whose result is in the trace

    @property
    def started(self) -> bool:
        """Whether this worker has frozen its input to any all-reduce."""
        return any(reduction.started for reduction in self.values())

    @property
    def complete(self) -> bool:
        """Whether at least one all-reduce has begun here, and all have their results.

        No peer ends normally before that.
        """
        return bool(self) and all(reduction.result is not None for reduction in self.values())

    def join(self, round: int, vector: Array, weight: float) -> TreeAllReduce:
        """Contribute `vector` with `weight` to the final model merge or a later all-reduce."""
        if self._is_too_late:
            self._fail_excluded()
        if self.peers.members and not self:
            self._epochs = {k: each.record.epoch for k, each in self.peers.members.entries.items()}
        return self.begin(round, vector, weight)

    def _prepare(self, reduction: TreeAllReduce) -> None:
        reduction.revision = self._revision
        reduction.is_of_models = reduction.round == 0

    def on_started(self, reduction: TreeAllReduce) -> None:
        if reduction.round == 0:
            self.freeze()

    # workers that are lost, and return

    def _absent_workers(self) -> set[int]:
        if not self:
            return self._unavailable_workers() | self._joining_workers()
        return self._unavailable_workers().union(*(each.dead for each in self.values()))

    def _unavailable_workers(self) -> set[int]:
        """Return the workers that no revision can take back now."""
        too_late = (each.dead for each in self.values() if each.closed)
        return super()._absent_workers().union(self._finished, *too_late)

    def _joining_workers(self) -> set[int]:
        joining = {*filter(self.context.staleness.lacks_model, self.peers)}
        return joining | self.peers.members.joining if self.peers.members else joining

    def _returned_to(self, reduction: TreeAllReduce) -> set[int]:
        """Return the workers that `reduction` has left out, and could take back."""
        if reduction.closed or not reduction.dead:
            return set()
        return {*filter(self.peers.is_there, {*reduction.dead} - self._unavailable_workers())}

    def may_close(self, reduction: TreeAllReduce) -> bool:
        """Return whether to close, or to wait a while for returned workers to end their steps."""
        now_s = self.context.now_s
        if not self._returned_to(reduction) or reduction.has_only_stale_models:
            return True
        self._closes_at_s = min(self._closes_at_s, now_s + self.context.limits.start_s)
        return now_s > self._closes_at_s

    def _take_back_returned(self) -> None:
        """Begin a revision if workers have returned, and that is due."""
        for reduction in self.values():
            returned = self._returned_to(reduction)
            if reduction.result is not None:
                reports = self.meetings.progress.reports
                returned = {k for k in returned if k not in reports or reports[k].ended}
                is_due = reduction.attempt.trees.parent is None and reduction.attempt.is_done_below
            else:
                is_behind = self.context.is_peer_behind
                returned = {k for k in returned & self.peers.keys() if not is_behind(k)}
                is_worse = self._has_rival or self._is_group_behind(reduction)
                is_due = reduction.offered > 0 and (is_worse or not reduction.chunks.have)
            if returned and is_due:
                self.context.trace("fault", what="merging again with", back=sorted(returned))
                self._revise(self._revision + 1)
                return

    def _is_group_behind(self, reduction: TreeAllReduce) -> bool:
        """Return True if this model is behind, and so are those of all peers in its merge."""
        others = self.peers.keys() - {*reduction.dead}
        return self.context.staleness.is_behind and all(map(self.context.is_peer_behind, others))

    def _revise(self, revision: int) -> None:
        self._revision = min(revision, 2**52)
        self._has_rival = False
        self._closes_at_s = math.inf
        dead = self._unavailable_workers()
        if 0 in self and self[0].result is None:
            dead |= self._joining_workers()
        for reduction in self.values():
            if not reduction.closed:
                reduction.revise(self._revision, dead - {self.context.me})
                self._watch_tree(reduction)

    def _on_excluded(self, reduction: TreeAllReduce) -> None:
        """Log a fault when the final merge has to restart, unless it has its result already."""
        if reduction.result is None:
            members = self.peers.members
            dead = {*reduction.dead} & {*(members.others if members else reduction.dead)}
            self.context.trace("fault", what="merging without", dead=sorted(dead))

    def receive(self, message: m.ReduceMessage, payload: Array | None) -> None:
        if message.revision > self._revision:
            self._revise(message.revision)
        reduction = self.get(message.round)
        is_left_out = self.context.me in message.dead
        if isinstance(message, m.Close) and is_left_out:
            self._on_closed_without_us(message)
        elif reduction is None or reduction.is_same_attempt(message):
            super().receive(message, payload)
        elif isinstance(message, m.Close):
            if reduction.result is not None and message.src not in reduction.dead:
                reduction.close()
        elif reduction.closed or message.revision < reduction.revision:
            reduction.tell_dead(message.src)
        elif not is_left_out:
            super().receive(message, payload)
        elif message.src in reduction.dead:
            self._has_rival = True
        else:
            reduction.stop_sending()

    def _on_closed_without_us(self, close: m.Close) -> None:
        """Go on without the workers that have closed, unless no group is left to go on with."""
        if close.src in self._finished or (0 in self and close.src in self[0].dead):
            self._finished.add(close.src)
            return
        self._finished |= {*range(self.topology.n)} - {*close.dead}
        others = {*close.dead} - self._unavailable_workers() - {self.context.me}
        has_result = close.round in self and self[close.round].result is not None
        self._is_too_late = not (has_result or any(map(self.peers.is_there, others)))
        if self._is_too_late and (self or self.returned):  # otherwise it first ends its training
            self._fail_excluded()
        super().exclude(self._finished)

    # results

    def _check_result(self, reduction: TreeAllReduce) -> None:
        self._report_result(reduction)
        if reduction.round == 0 and reduction.result is not None:
            self.context.stats.unreached = self.peers.unreached(reduction.dead)
            self._count_lost_steps(reduction)
        elif reduction.round == 0:
            self.context.stats.unreached = []

    def _report_result(self, reduction: TreeAllReduce) -> None:
        """Report a new result, or stop this worker if the merge has none."""
        if reduction.has_zero_total_weight:
            if reduction.closed and self.returned and not reduction.offered:
                problem = "came when the training had ended, and has lost all who had the model"
                self.context.fail(NoOtherWorker(f"worker {self.context.me} {problem}"))
            elif reduction.closed:  # now all workers know it
                message = "every worker has the weight 0 in the merge"
                self.context.fail(ModelError(message, remedy="give at least one a weight above 0"))
            return
        if reduction.result is None or reduction.round in self._reported:
            return
        self._reported.add(reduction.round)
        among = reduction.among
        self.context.trace("merge", round=reduction.round, among=list(among))
        if reduction.round != 0:
            return
        stats = self.context.stats
        self._count_outliers(reduction)
        stats.outdated = [*reduction.verdict.outdated]
        stats.weightless = [*filter(reduction.verdict.leaves_out, among)]
        if stats.left_out.get(str(self.context.me)) and not reduction.offered:
            stats.weightless.append(self.context.me)
        givers = tuple(sorted({*among, *reduction.chunks.lost_workers}))
        rounded = reduction.contribution.rounded
        instrument = self.context.instrument
        instrument.on_merge(reduction.vector, rounded, reduction.result, reduction.weight, givers)
        self._fail_if_merged_alone(among)

    def _fail_if_merged_alone(self, among: tuple[int, ...]) -> None:
        """Stop this worker with an error if no other worker took part in its final merge.

        The others may have merged without it. That is impossible if all are known to have ended.
        """
        me = self.context.me
        n = self.topology.n
        have_ended = sum(peer.gone for peer in self.peers.values())
        if members := self.peers.members:
            n = 1 + len(members.others)
            have_ended = len(members.having(m.Health.GONE))
        if among == (me,) and have_ended < n - 1 and not self.context.limits.alone:
            problem = f"worker {me} of {n} has no other worker to merge with: it hears from none"
            remedy = "To let a worker end alone, set merge.alone = true"
            self.context.fail(NoOtherWorker(f"{problem}. {remedy}"))

    def _count_lost_steps(self, merge: TreeAllReduce) -> None:
        """Note the steps that this worker has heard of, and that nobody has made up for."""
        staleness = self.context.staleness
        lag = staleness.lag if merge.has_only_stale_models else 0.0
        lacking = self.meetings.progress.step - (staleness.reached + staleness.lag - lag)
        lost = round(min(staleness.lost + lag, lacking))
        self.context.stats.lost_steps = lost if lost > FEW else 0

    # time

    def poll(self, exchanging: bool = False) -> None:
        """Send the due messages of the averaging rounds and of the final merge.

        The merge waits while an exchange, a round or a meeting is open.
        """
        self.means.poll()
        self.meetings.poll(exchanging or self._is_meeting_delayed)
        self._use_spare()
        is_searching = self.context.now_s < self.searches_until_s
        if not self or exchanging or self._is_averaging or is_searching:
            return
        if 0 in self and not self[0].polled:
            self._take_back_returned()  # or both may have a result of their own at once
            self.prepare(self[0])
        if 0 in self and not self[0].started:
            self._contribute_last_meeting(self[0])
        super().poll()

    @property
    def _is_averaging(self) -> bool:
        return self.means.open or self.meetings.is_open

    @property
    def _is_meeting_delayed(self) -> bool:
        return bool(self.meetings or self.meetings.is_awaited) and self.means.delays_meetings

    def _contribute_last_meeting(self, merge: TreeAllReduce) -> None:
        """If all have met after the last step, keep the model that the script has saved then."""
        result = self.meetings.result
        if result is not None and merge.vector is not result:
            merge.vector = result
            merge.encoding = replace(merge.encoding, reference=result, is_result=True)

    def _use_spare(self) -> None:
        """Give the spare memory to the meeting of the present step, or else to the final merge."""
        spare = self.spare
        merge = self.get(0)
        if merge is not None and (merge.vector is spare or merge.result is not None):
            return
        user = self.meetings.present or merge
        if spare is not None and user is not None and user.chunks.memory is not spare:
            self.vacate(spare, keeps_result=True)
            user.move_to(spare)

    def vacate(self, memory: Array, keeps_result: bool) -> None:
        """Move all means out of `memory`, which was the `spare` one.

        A closed meeting, which no peer needs any more, is dropped unless the worker `keeps_result`.
        """
        for reduction in [*self.meetings.values(), *self.values()]:
            if reduction.chunks.memory is not memory:
                continue
            if reduction.round in self.meetings and reduction.closed and not keeps_result:
                self.meetings.forget(reduction.round)
            else:
                reduction.move_to(None)

    def next_s(self, exchanging: bool = False) -> float:
        """Return the time at which `poll` has to be called next."""
        meeting_s = self.meetings.next_s(exchanging or self._is_meeting_delayed)
        next_s = min(self.means.next_s(), meeting_s)
        if self.context.now_s < self.searches_until_s:
            return min(next_s, self.searches_until_s)
        return next_s if exchanging or self._is_averaging else min(next_s, super().next_s())

    def send_heartbeats(self) -> None:
        self._forget_old_tree_neighbours()
        self._take_back_returned()
        self.means.send_heartbeats()
        self.meetings.send_heartbeats()
        if not self._is_averaging:
            super().send_heartbeats()
            if all(reduction.closed for reduction in self.values()):
                self.peers.in_trees.clear()

    def _forget_old_tree_neighbours(self) -> None:
        """Stop expecting heartbeats from peers that are in none of the open all-reduces.

        They send no heartbeats any more, and would be declared dead.
        """
        present = {peer for trees in self.open_trees() for peer in trees.peers()}
        for peer in self.peers.in_trees.keys() - present:
            del self.peers.in_trees[peer]

    def open_trees(self) -> list[TreePositions]:
        """Return this worker's positions in all open means, also those during the run."""
        reductions = [*self.means.trees(), *self.meetings.values(), *self.values()]
        return [each.attempt.trees for each in reductions if not each.closed]

    def exclude(self, dead: set[int]) -> None:
        self.means.exclude(dead)
        self.meetings.exclude(dead)
        for reduction in self.values():
            if not reduction.closed:
                self._exclude(reduction, dead)

    def on_restarted(self, peer: Peer) -> None:
        """Go on without a `peer` whose contribution is lost, unless it had restarted before."""
        self.means.exclude({peer.id})
        self.meetings.exclude({peer.id})
        if self and self._epochs.get(peer.id, -1) <= peer.epoch:
            self.exclude({peer.id})

    def tell_excluded(self, peer: int) -> None:
        """If a merge has begun without `peer`, tell it so."""
        for reduction in self.values():
            if peer in reduction.dead:
                reduction.tell_dead(peer)
