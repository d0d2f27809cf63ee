"""The final merge, and the means of other vectors that follow it. They wait for the means during
the run, of which there are two kinds: `PeriodicAveraging` and `ContinuousMeans`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Protocol

from decent.worker.means.meetings import Meetings
from decent.worker.means.missed_peers import ANSWER, QUESTION, MissedPeers
from decent.worker.means.reduction import TreeAllReduce
from decent.worker.means.reductions import AllReduceRounds
from decent.worker.peers.peer import Peer
from decent.worker.slots import Array
from decent.worker.wire import messages as m


class RunningMeans(Protocol):
    """The interface shared by periodic and continuous model averaging during training."""

    weight: float

    @property
    def open(self) -> bool:
        """True while averaging is still in progress, so that the final merge has to wait."""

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
    spare: Array | None = None
    """memory of the model's size that the driver lends to a meeting or to the final merge"""

    def __post_init__(self) -> None:
        self._missed = MissedPeers(self.context, self.topology, self.peers)

    def join(self, round: int, vector: Array, weight: float) -> TreeAllReduce:
        """Contribute `vector` with `weight` to the final model merge or a later all-reduce."""
        if not self and self.context.limits.asks_about_missed and self.peers.members is None:
            self._missed.begin()
        return self.begin(round, vector, weight)

    def _absent_workers(self) -> set[int]:
        absent = super()._absent_workers()
        if self.peers.members is not None:  # one that has come since the merge has no part in these
            absent.update(*(each.dead for each in self.values()))
        return absent

    def _is_absent(self, peer: Peer) -> bool:
        return super()._is_absent(peer) and peer.id not in self._missed.undecided

    def _resolve_suspected_peers(self) -> None:
        """Keep suspected-dead neighbours that answer again, and exclude those confirmed as lost."""
        missed = self._missed
        missed.undecided -= {peer.id for peer in self.peers.values() if peer.state != "dead"}
        super().exclude(missed.peers_to_exclude())
        missed.ask()

    def _on_excluded(self, reduction: TreeAllReduce, workers: set[int]) -> None:
        """Log a fault when the final merge has to restart without `workers`.

        Nothing is logged if they were dead before the merge, or its result has them.
        """
        if workers - self._missed.undecided and reduction.result is None:
            members = self.peers.members
            dead = {*reduction.dead} & {*(members.others if members else reduction.dead)}
            self.context.trace("fault", what="merging without", dead=sorted(dead))
        self._missed.undecided -= workers

    def receive(self, message: m.ReduceMessage, payload: Array | None) -> None:
        if message.round in (QUESTION, ANSWER):
            self._missed.receive(message)
        else:
            super().receive(message, payload)

    def poll(self, exchanging: bool = False) -> None:
        """Send the due messages of the averaging rounds and of the final merge.

        The merge waits while an exchange, a round or a meeting is open, or a neighbour is
        suspected dead.
        """
        self.means.poll()
        self.meetings.poll(exchanging or self.means.open)
        self._use_spare()
        if self._missed.undecided:
            self._resolve_suspected_peers()
        if not self or exchanging or self._is_averaging or self._missed.undecided:
            return
        if 0 in self and not self[0].polled:
            self.prepare(self[0])
        if 0 in self and not self[0].started:
            self._contribute_last_meeting(self[0])
        super().poll()

    @property
    def _is_averaging(self) -> bool:
        return self.means.open or self.meetings.is_open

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
        if spare is not None and user is not None and not user.uses(spare):
            self.vacate(spare, keeps_result=True)
            user.move_to(spare)

    def vacate(self, memory: Array, keeps_result: bool) -> None:
        """Move all means out of `memory`, which was the `spare` one.

        A closed meeting, which no peer needs any more, is dropped unless the worker `keeps_result`.
        """
        for reduction in [*self.meetings.values(), *self.values()]:
            if not reduction.uses(memory):
                continue
            if reduction.round in self.meetings and reduction.closed and not keeps_result:
                self.meetings.forget(reduction.round)
            else:
                reduction.move_to(None)

    def next_s(self, exchanging: bool = False) -> float:
        """Return the time at which `poll` has to be called next."""
        next_s = min(self.means.next_s(), self.meetings.next_s(exchanging or self.means.open))
        if self._missed.undecided:
            return min(next_s, self._missed.next_s())
        return next_s if exchanging or self._is_averaging else min(next_s, super().next_s())

    def send_heartbeats(self) -> None:
        self._forget_old_tree_neighbours(
            [*self.values(), *self.means.trees(), *self.meetings.values()]
        )
        self.means.send_heartbeats()
        self.meetings.send_heartbeats()
        if not self._is_averaging:
            super().send_heartbeats()
            if all(reduction.closed for reduction in self.values()):
                self.tree_neighbours.clear()

    def _forget_old_tree_neighbours(self, reductions: Iterable[TreeAllReduce]) -> None:
        """Stop expecting heartbeats from peers that are in none of the open `reductions`.

        They send no heartbeats any more, and would be declared dead.
        """
        present = {peer for each in reductions if not each.closed for peer in each.peers()}
        for peer in self.tree_neighbours.keys() - present:
            del self.tree_neighbours[peer]

    def exclude(self, dead: set[int]) -> None:
        self.means.exclude(dead)
        self.meetings.exclude(dead)
        super().exclude(dead)

    def tell_excluded(self, peer: int) -> None:
        """If a merge has begun without `peer`, tell it so."""
        for reduction in self.values():
            if peer in reduction.dead:
                self._send_dead_workers(peer, reduction)
