"""One weighted mean over all workers, which tolerates failures.

A worker that learns about another death begins a new `Attempt`, on the trees without the dead
worker. Within one *revision* (see `merges`), sets of dead workers only grow, and every message has
its sender's, so all workers end on the same trees. This module has what outlasts an attempt. A
merge keeps the first chunks that all survivors have finished, and sends its chunks in order so that
few others are under way.
"""

import math
import weakref
from collections.abc import Iterable
from dataclasses import InitVar, dataclass, field
from typing import Any, Protocol

import numpy as np

from decent.worker.codes.mean_chunks import MeanEncoding
from decent.worker.context import Context
from decent.worker.flow import ChunkStream
from decent.worker.means.attempt import Attempt, Contribution
from decent.worker.means.trees import Graph
from decent.worker.slots import Array
from decent.worker.wire import messages as m

FIRST_MEAN = 1 << 40
"""the round of the first mean during the run (see `intervals`); the final merge is round 0"""
STALE_WEIGHT = 1e-15
"""the factor of a model that is behind, in a merge. With 0, its chunks could not be rounded"""


class AllReduceOwner(Protocol):
    """What an all-reduce needs of its worker (see `AllReduceRounds`)."""

    context: Context
    topology: Graph

    def stream(self, peer: int) -> ChunkStream: ...
    def slow_edges(self) -> Iterable[m.Pair]: ...
    def on_started(self, reduction: TreeAllReduce) -> None: ...
    def may_close(self, reduction: TreeAllReduce) -> bool: ...


class MeanChunks:
    """The chunks of one mean of vectors `like` this one: first their sums, then their means."""

    def __init__(self, like: Array, chunk_size: int) -> None:
        self.count = -(-like.size // chunk_size)
        self.memory: Array | None = None
        self.have: set[int] = set()  # chunks whose mean is known
        self.kept = 0  # the first chunks, whose means are from an earlier attempt
        self.lost_workers: set[int] = set()  # whose contributions the kept chunks have
        self.encoded: dict[int, Array] = {}  # chunk → its bytes, if its values were encoded
        self.fetched_of: tuple[int, ...] | None = None  # the dead workers of a peer's result
        self._size = like.size
        self._dtype = like.dtype
        self._chunk_size = chunk_size

    @property
    def values(self) -> Array:
        """The values of all chunks. Their memory is allocated when it is first needed."""
        if self.memory is None:
            self.memory = np.empty(self._size, self._dtype)
        return self.memory

    @property
    def are_complete(self) -> bool:
        return len(self.have) == self.count

    def span(self, chunk: int) -> slice:
        return slice(chunk * self._chunk_size, (chunk + 1) * self._chunk_size)

    def keep(self, count: int) -> None:
        """Forget all means but the first `count`."""
        self.kept = count
        self.have = {*range(count)}
        self.encoded = {k: each for k, each in self.encoded.items() if k < count}


@dataclass(eq=False)
class TreeAllReduce:
    """One worker's side of a fault-tolerant tree all-reduce that computes a weighted mean.

    Once it has `started`, `vector` must not change.
    """

    owner: AllReduceOwner
    round: int
    vector: Array
    offered: float  # the weight of this worker, unless the verdict leaves it out
    dead: tuple[int, ...]  # in ascending order
    first_tree: InitVar[int]
    encoding: MeanEncoding  # may be replaced until the first poll
    report: m.Report | None  # this too
    verdict: m.Verdict = field(default_factory=m.Verdict)  # final when the result is
    contribution: Contribution = field(default_factory=Contribution)
    result: Array | None = None  # set when it is complete; does not change afterwards
    among: tuple[int, ...] = ()  # the workers in the result
    total: float | None = None  # the sum of all weights, when a result has it
    started: bool = False  # the contribution is fixed, so this worker takes part in no exchange
    closed: bool = False
    polled: bool = False  # `poll` was called, so no exchange or mean is open any more
    is_of_models: bool = True  # and not, say, of their losses
    revision: int = 0

    def __post_init__(self, first_tree: int) -> None:
        self.chunks = MeanChunks(self.vector, self.owner.context.limits.chunk)
        self.attempt = self._new_attempt(first_tree, self.dead)

    @property
    def is_periodic(self) -> bool:
        """Whether training goes on meanwhile, so that `vector` is a copy."""
        return self.round >= FIRST_MEAN

    @property
    def weight(self) -> float:
        """The weight of this worker in the mean."""
        me = self.owner.context.me
        if self.verdict.leaves_out(me) or (self.among and me not in self.among):
            return 0.0
        if self.contribution.is_behind:
            return 0.0 if self.is_periodic else STALE_WEIGHT * self.offered
        return self.offered

    @property
    def has_zero_total_weight(self) -> bool:
        """Whether the mean is undefined. Every worker has to learn this."""
        return self.total == 0

    @property
    def has_only_stale_models(self) -> bool:
        """True if all models in the result were behind, as their tiny total weight shows."""
        is_tiny = (self.total or 0.0) < self.offered * STALE_WEIGHT**0.5
        return self.contribution.is_behind and is_tiny

    def models_sent(self) -> float:
        """Return how many whole vectors this worker sends if no chunk is sent twice."""
        positions = map(self.attempt.trees.position_for, range(self.chunks.count))
        sent = [len(each.children) + (each.parent is not None) for each in positions]
        return sum(sent) / self.chunks.count

    # attempts

    def _new_attempt(self, first_tree: int, result_dead: tuple[int, ...]) -> Attempt:
        # With a cycle of references, a dropped mean would keep memory of the model's size.
        return Attempt(weakref.proxy(self), first_tree, result_dead)

    def _replace_attempt(self, dead: tuple[int, ...]) -> None:
        """Begin again on the trees without the workers `dead`."""
        chunks = self.chunks
        former = self.attempt
        while chunks.kept in chunks.have and not self.is_periodic:
            chunks.kept += 1
        if chunks.kept and self.result is None:
            chunks.lost_workers |= {*dead} - {*self.dead}
        if former.agreed:  # which the workers of the next attempt may not all have
            chunks.encoded.clear()
        chunks.keep(chunks.kept if self.result is None else chunks.count)
        self.dead = dead
        result_dead = dead if self.result is None else former.result_dead
        self.attempt = self._new_attempt(former.trees.first, result_dead)

    def exclude(self, dead: Iterable[int]) -> bool:
        """Restart the all-reduce without the workers `dead`; return False if none is new.

        They must not include this worker.
        """
        excluded = {*self.dead, *dead}
        if len(excluded) == len(self.dead):
            return False
        self._replace_attempt(tuple(sorted(excluded)))
        return True

    def revise(self, revision: int, dead: Iterable[int]) -> None:
        """Begin again with all workers but the `dead`. Only a complete result is kept."""
        self.revision = revision
        if self.result is None:
            self.chunks.keep(0)
        self._replace_attempt(tuple(sorted(dead)))

    def is_same_attempt(self, message: m.ReduceMessage) -> bool:
        return (message.revision, message.dead) == (self.revision, self.dead)

    def stop_sending(self) -> None:
        """Wait for a revision, because the others go on without this worker."""
        if self.attempt.has_begun:
            self._replace_attempt(self.dead)

    # from the start to the close

    def start(self) -> None:
        """Fix this worker's contribution."""
        if not self.started:
            self.started = True
            self.owner.on_started(self)

    def complete(self, dead: tuple[int, ...]) -> None:
        """Take the chunks as the result, which is the mean of all workers but the `dead`."""
        self.start()  # a worker that only fetches the result has not heard of the beginning
        self.result = self.chunks.values
        self.among = tuple(sorted({*range(self.owner.topology.n)} - {*dead}))

    def restore_result(
        self, result: Array, among: Iterable[int], total: float, verdict: m.Verdict
    ) -> None:
        """Restore a finished result from a checkpoint, so that other workers can fetch it."""
        dead = tuple({*range(self.owner.topology.n)} - {*among})
        self.verdict = verdict
        self.total = total
        self.chunks.values[:] = result
        self.chunks.keep(self.chunks.count)
        self.complete(dead)
        self.attempt = self._new_attempt(self.attempt.trees.first, dead)

    def close(self) -> None:
        """Note that all workers have the result, and tell the children."""
        if not self.closed:
            self.closed = True
            for child in self.attempt.trees.children:
                self.send(child, m.Close)

    # memory

    def move_to(self, memory: Array | None) -> None:
        """Keep the sums and means in `memory` from now on; with None, in memory of their own.

        Only chunks in use are copied. The system provides no pages for the others.
        """
        chunks = self.chunks
        former = chunks.memory
        chunks.memory = memory
        if former is None:
            return
        for chunk in sorted(self.attempt.sums.begun | chunks.have):
            span = chunks.span(chunk)
            chunks.values[span] = former[span]
            self.owner.context.keep_alive()
        if self.result is not None:
            self.result = chunks.values

    def free(self) -> None:
        """Release the memory, when the merge is closed and the result has been used."""
        empty = np.empty(0, self.vector.dtype)
        self.chunks.memory = empty
        self.vector = empty
        self.result = empty
        self.encoding = MeanEncoding()
        self.chunks.encoded.clear()

    # sending

    def poll(self) -> None:
        """Send the control messages and chunks that are due. No pairwise exchange may be open."""
        self.polled = True
        if not self.closed:
            self.attempt.poll()

    def next_s(self) -> float:
        """Return the time at which `poll` has to be called next."""
        return math.inf if self.closed else self.attempt.next_s()

    def send_heartbeats(self) -> None:
        """Send heartbeats along the tree, whose edges may be missing in the topology."""
        if not self.closed:
            for peer in self.attempt.trees.peers():
                self.send(peer, m.DeadWorkers)

    def tell_dead(self, worker: int) -> None:
        """Tell a worker who is left out, and whether that is final."""
        self.send(worker, m.Close if self.closed else m.DeadWorkers)

    def send(
        self, to: int, kind: type[m.ReduceMessage], payload: Array | None = None, **fields: Any
    ) -> None:
        fields |= {"round": self.round, "dead": self.dead, "revision": self.revision}
        self.owner.context.send(to, kind, payload, **fields)
