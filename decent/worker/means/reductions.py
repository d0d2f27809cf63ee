"""All reductions that one worker takes part in, and the peers that it has to watch for them.

A `TreeAllReduce` handles one mean. This module connects several of them, by round, with what the
worker knows about its peers: which are dead, which are next to it in a tree without being
neighbours, and which have started a mean before it.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, field

from decent.errors import DeclaredDead, ModelError
from decent.worker.codes.mean_chunks import MeanEncoding
from decent.worker.context import Context
from decent.worker.flow import ChunkStream
from decent.worker.means.reduction import TreeAllReduce
from decent.worker.means.trees import Graph
from decent.worker.peers.peer import Peer, Peers
from decent.worker.slots import Array
from decent.worker.wire import messages as m

MAX_WEIGHT = 1e200
"""maximum weight of a worker, so that the sum over all workers is finite"""
MAX_EARLY = 4
"""early messages that are stored, for each worker"""
SLOWER = 4
SLOWER_S = 0.02
"""An edge is slow if round trips take so many times as long as on the fastest, plus this time."""


@dataclass(eq=False)
class AllReduceRounds(dict[int, TreeAllReduce]):
    """One worker's all-reduce operations, by round number. `peers` are its neighbours."""

    context: Context
    topology: Graph
    peers: Peers
    _early: dict[tuple[int, int], m.ReduceMessage] = field(default_factory=dict)
    """messages about means that this worker has not begun, by sender and round"""

    def begin(
        self,
        round: int,
        vector: Array,
        weight: float,
        first_tree: int = 0,
        encoding: MeanEncoding | None = None,
        report: m.Report | None = None,
    ) -> TreeAllReduce:
        """Start the all-reduce of `round`, contributing `vector` with `weight`.

        Its first chunk uses the tree number `first_tree`. Without an `encoding`, values are sent
        unchanged. Without a `report`, the contribution always counts.
        """
        if not 0 <= weight <= MAX_WEIGHT:
            allowed = f"a number from 0 to {MAX_WEIGHT:g}"
            raise ModelError(f"a worker's weight in a merge must be {allowed}, not {weight}")
        dead = tuple(sorted(self._absent_workers() - {self.context.me}))
        encoding = encoding or MeanEncoding()
        reduction = TreeAllReduce(self, round, vector, weight, dead, first_tree, encoding, report)
        self[round] = reduction
        self._prepare(reduction)
        self._watch_tree(reduction)
        for early in [each for each in self._early.values() if each.round == round]:
            del self._early[early.src, round]
            self.receive(early, None)
        return reduction

    def _prepare(self, reduction: TreeAllReduce) -> None:
        """Set further options of a new all-reduce."""

    def on_started(self, reduction: TreeAllReduce) -> None:
        """Note that the contribution to an all-reduce must not change any more."""

    def may_close(self, reduction: TreeAllReduce) -> bool:
        return True

    def slow_edges(self) -> Iterator[m.Pair]:
        """Yield the edges on which chunks or small messages take far longer than on another."""
        me = self.context.me
        peers = [peer for peer in self.peers.values() if peer.is_connected]
        chunks_s = {p.id: p.round_trip.chunk_s for p in peers if p.round_trip.chunk_s}
        messages_s = {p.id: p.least_round_trip_s for p in peers}
        for times_s in (chunks_s, messages_s):
            limit_s = SLOWER * min(times_s.values(), default=0.0) + SLOWER_S
            yield from ((min(me, k), max(me, k)) for k, each in times_s.items() if each > limit_s)

    def _absent_workers(self) -> set[int]:
        """Return the workers that a new all-reduce excludes."""
        members = self.peers.members
        if members is None:
            return {worker for worker in self.peers if self.peers.is_dead(worker)}
        return {*members.absent}

    def _workers_in_state(self, *states: str) -> set[int]:
        return {peer.id for peer in self.peers.values() if peer.state in states}

    def poll(self) -> None:
        """Send the due messages of every all-reduce, and handle those that have finished."""
        for reduction in list(self.values()):
            reduction.poll()
            self._check_result(reduction)

    def next_s(self) -> float:
        """Return the time at which `poll` has to be called next."""
        return min((reduction.next_s() for reduction in self.values()), default=math.inf)

    def send_heartbeats(self) -> None:
        """Send heartbeats along the trees."""
        for reduction in self.values():
            reduction.send_heartbeats()

    def receive(self, message: m.ReduceMessage, payload: Array | None) -> None:
        """Pass a message to the all-reduce of its round, or buffer it if that has not begun."""
        peer = self.peers.get(message.src) or self.peers.in_trees.get(message.src)
        if peer is not None and peer.has_sent_hello and peer.mark_alive(self.context.now_s):
            self.context.trace("heard again", peer=peer.id)
        reduction = self.get(message.round)
        if reduction is None:
            self._store_early_message(message, payload)
            return
        excluded = message.src in reduction.dead
        if excluded and self.context.me in message.dead:
            return  # each has excluded the other, and neither would ever accept that
        if not excluded:  # an excluded worker cannot exclude others
            self._exclude(reduction, set(message.dead))
        if reduction.dead != message.dead:
            reduction.send(message.src, m.DeadWorkers)
        else:
            reduction.attempt.receive(message, payload)
            self._check_result(reduction)

    def exclude(self, dead: set[int]) -> None:
        """Continue every all-reduce without the workers `dead`."""
        for reduction in self.values():
            self._exclude(reduction, dead)

    def _store_early_message(self, message: m.ReduceMessage, payload: Array | None) -> None:
        """Buffer a message for an all-reduce that this worker has not started yet."""
        if payload is None and 0 <= message.src < self.topology.n:
            self._early[message.src, message.round] = message
            if len(self._early) > MAX_EARLY * self.topology.n:
                del self._early[next(iter(self._early))]
            if message.src not in self.peers:  # it waits for this worker, and needs a sign of life
                self.context.send(message.src, m.Beat)

    def _exclude(self, reduction: TreeAllReduce, dead: set[int]) -> None:
        if self.context.me in dead:
            self._fail_excluded()
            return
        if reduction.exclude(worker for worker in dead if 0 <= worker < self.topology.n):
            self._on_excluded(reduction)
            self._watch_tree(reduction)

    def _on_excluded(self, reduction: TreeAllReduce) -> None:
        """Handle the restart of an all-reduce without some workers. By default do nothing, since
        periodic means also exclude workers that have simply finished."""

    def _fail_excluded(self) -> None:
        problem = "did not answer for so long that its peers merged without it"
        self.context.fail(DeclaredDead(f"worker {self.context.me} {problem}"))

    def stream(self, peer: int) -> ChunkStream:
        if self.peers.members is not None:
            self.peers.add(peer, self.context.now_s)
        stream = (self.peers.get(peer) or self.peers.in_trees[peer]).stream(self.context)
        stream.has_receipts = True
        return stream

    def _watch_tree(self, reduction: TreeAllReduce) -> None:
        """Watch the neighbours in the tree, also those that are not neighbours in the topology."""
        if self.peers.members is not None:  # then they become peers (see `overlay`)
            return
        now_s = self.context.now_s
        for peer in reduction.attempt.trees.peers():
            if peer not in self.peers:
                self.peers.in_trees[peer] = Peer(
                    peer, now_s, epoch=0, heard_s=now_s, linked_s=now_s, state="alive"
                )

    def _check_result(self, reduction: TreeAllReduce) -> None:
        """Use the result, if there is one now. By default it is read when it is needed."""

    def _count_outliers(self, reduction: TreeAllReduce) -> None:
        """Count the outlier workers of an all-reduce in the statistics."""
        verdict = reduction.verdict
        for worker in (*verdict.dropped, *verdict.suspect):
            if worker < self.topology.n:
                self.context.count_outlier_update(worker, left_out=worker in verdict.dropped)
