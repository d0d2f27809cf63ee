"""One weighted mean over all workers, which tolerates failures. Messages follow the `trees`:

    up     Ready     my subtree has finished training, and has no open exchange; its reports
    down   Begin     all workers have: from now on, contributions do not change; the verdict on the
                     reports, which says whose weight is 0 (see `screening`)
    up     Partial   the mean of a chunk over the subtree, when all children have sent theirs
    down   Averaged  the mean of a chunk, as soon as it is known
    up     Done      my subtree has the whole result
    down   Close     all workers have it, which is final

Chunks go up and down at the same time, and each is acknowledged by `Taken`. Messages without a
chunk are repeated until they have an effect. Within one attempt, every answer is a constant, so
repeats are harmless.

A worker that learns about another death begins a new `Attempt`, on the trees without the dead
worker. Within one *revision* (see `merges`), sets of dead workers only grow, and every message has
its sender's, so all workers end on the same trees. A merge keeps the first chunks that all
survivors have finished, and sends its chunks in order so that few others are under way.

Workers end with the same result if one dies while it is sent. A worker that has the whole result
keeps it, contributes nothing to later attempts, and says so (`Held`). The other workers of such an
attempt ask for this result (`Fetch`), and forward each chunk as it arrives.
"""

import math
import weakref
from collections import defaultdict
from collections.abc import Container, Iterable
from dataclasses import InitVar, dataclass, field
from typing import Any, Protocol

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace

from decent.worker.codes.mean_chunks import MeanEncoding
from decent.worker.context import Context
from decent.worker.flow import ChunkStream
from decent.worker.means import screening
from decent.worker.means.chunks import ChunkStreams, MeanChunks
from decent.worker.means.trees import Graph, TreePositions
from decent.worker.slots import Array
from decent.worker.wire import messages as m

FIRST_MEAN = 1 << 40
"""the round of the first mean during the run (see `intervals`); the final merge is round 0"""
LIGHT = 1 / 8
"""A worker with less than this share of the mean weight rounds no sum. The error would be added to
its own model, divided by its share."""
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


@dataclass
class Contribution:
    """How this worker's vector counts, since an attempt has last begun to sum."""

    floor: int = 0  # the least that a model has to have reached
    is_behind: bool = False
    is_outdone: bool = False  # it is behind one that counts in the mean
    rounded: Array | None = None
    """in the final merge: the instrument's sums of what rounding has added to it"""


@dataclass(eq=False)
class TreeAllReduce:
    """One worker's side of a fault-tolerant tree all-reduce that computes a weighted mean.

    It has what outlasts an `attempt`. Once it has `started`, `vector` must not change.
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


class SubtreeSums:
    """Sums each chunk over this worker's subtree, in the memory of `mean.chunks`."""

    def __init__(self, mean: TreeAllReduce, trees: TreePositions) -> None:
        self._mean = mean
        self._trees = trees
        self._weights = defaultdict[int, dict[int, float]](dict)  # of subtrees, by tree and child
        self._missing: dict[int, set[int]] = {}  # chunk → children whose means have not arrived
        self._averaged: set[int] = set()  # chunks with the mean of this subtree

    @property
    def begun(self) -> set[int]:
        return self._missing.keys() | self._averaged

    def add(self, partial: m.Partial, values: Array) -> bool:
        """Add the mean of a child's subtree. Return whether that has completed the chunk's sum."""
        mean = self._mean
        chunk = partial.chunk
        span = mean.chunks.span(chunk)
        sums = mean.chunks.values[span]
        if chunk not in self._missing:
            np.multiply(mean.vector[span], mean.vector.dtype.type(mean.weight), out=sums)
            self._missing[chunk] = {*self._trees.position_for(chunk).children}
        if partial.src not in self._missing[chunk]:
            return False
        self._missing[chunk].remove(partial.src)
        self._weights[self._trees.number_for(chunk)][partial.src] = partial.weight
        sums += values if partial.weight == 1 else values * values.dtype.type(partial.weight)
        return not self._missing[chunk]

    def average(self, chunk: int, agreed: int) -> float:
        """Divide a chunk's sum by its total weight, perhaps round it, and return that weight."""
        mean = self._mean
        total = sum(self._weights[self._trees.number_for(chunk)].values(), mean.weight)
        if chunk in self._averaged:
            return total
        self._averaged.add(chunk)
        span = mean.chunks.span(chunk)
        values = mean.chunks.values[span]
        if self._trees.position_for(chunk).children:
            values /= values.dtype.type(total or 1.0)
        else:
            values[:] = mean.vector[span]
        # only a worker with a weight can count what is rounded off
        workers = mean.owner.topology.n - len(mean.dead)
        is_light = mean.is_periodic and mean.weight < LIGHT * total / workers
        may_round = mean.weight and not is_light
        encoded = mean.encoding.encode(values, span, agreed) if may_round else None
        if encoded is not None:
            self._absorb_rounding_error(chunk, encoded.values, total)
            values[:] = encoded.values
            mean.chunks.encoded[chunk] = encoded.payload
        return total

    def _absorb_rounding_error(self, chunk: int, rounded: Array, total: float) -> None:
        """Count the error as part of this worker's vector, so that the result is still the mean."""
        mean = self._mean
        span = mean.chunks.span(chunk)
        if mean.is_periodic and not self._trees.position_for(chunk).children:
            mean.vector[span] = rounded
            return
        change = (rounded - mean.chunks.values[span]) * rounded.dtype.type(total / mean.weight)
        if mean.is_periodic:
            mean.vector[span] += change
        else:  # the vector is the worker's own model, which training may be saving now
            sums = mean.owner.context.instrument.sums_of(chunk, change)
            earlier = mean.contribution.rounded
            mean.contribution.rounded = sums if earlier is None else earlier + sums


class Attempt:
    """One worker's side of an attempt at `mean`, without the workers `mean.dead`.

    `result_dead` are those that the result lacks: others, if it is that of an earlier attempt.
    """

    def __init__(self, mean: TreeAllReduce, first_tree: int, result_dead: tuple[int, ...]) -> None:
        self._mean = mean
        self._chunks = mean.chunks
        self._context = mean.owner.context
        self.trees = TreePositions(mean.owner.topology, self._context.me, mean.dead, first_tree)
        self.has_begun = False  # all workers are ready
        self.agreed = 0  # once begun: the checksum of the reference that all workers have, or 0
        self._begun_at = 0.0, 0  # the time, and the chunks that it had then
        self._ready: dict[int, m.Ready] = {}  # by child
        self._done: set[int] = set()  # children
        self._holds_result = mean.result is not None  # of an earlier attempt
        self._fetching: set[int] = set()  # peers that get that result from this worker
        self._repeat_at_s = -math.inf
        self._expect_result(result_dead, source=None)

    def _expect_result(self, dead: tuple[int, ...], source: int | None) -> None:
        """Prepare for the mean of all workers but the `dead`, which a peer `source` may hold."""
        self.result_dead = dead
        self._source = source
        self.sums = SubtreeSums(self._mean, self.trees)
        self._streams = ChunkStreams(self._mean.owner.stream, not self._mean.is_periodic)

    @property
    def is_done_below(self) -> bool:
        """True if this worker has every chunk, and each child has reported that it is done."""
        return self._chunks.are_complete and len(self._done) == len(self.trees.children)

    @property
    def _offers_result(self) -> bool:
        """True if this worker has the result of an earlier attempt, or is fetching it."""
        return self._holds_result or self._source is not None

    def progress(self) -> tuple[float, float]:
        """Return the share of the result that has arrived, and the time that the rest will take.

        Both are 0 unless chunks are arriving.
        """
        began_s, before = self._begun_at
        have = len(self._chunks.have)
        count = self._chunks.count
        if not (self.has_begun and before < have < count):
            return 0.0, 0.0
        chunk_s = (self._context.now_s - began_s) / (have - before)
        return have / count, chunk_s * (count - have)

    # sending

    def poll(self) -> None:
        if self._context.now_s >= self._repeat_at_s:
            self._repeat_at_s = self._context.now_s + self._context.limits.retry_s
            self._send_progress()
        if not self._mean.closed:  # by the root, just now
            for peer, chunk in self._streams.take_due():
                self._send_chunk(peer, chunk)

    def next_s(self) -> float:
        return min(self._repeat_at_s, self._streams.next_s())

    def _send_progress(self) -> None:
        """Tell the neighbours in the tree how far this worker is."""
        mean = self._mean
        if self._offers_result:
            for peer in self.trees.peers():
                if peer == self._source:
                    mean.send(peer, m.Fetch, kept=self._chunks.kept)
                else:
                    mean.send(peer, m.Held, of=self.result_dead)
        elif not self.has_begun and len(self._ready) == len(self.trees.children):
            self._on_subtree_ready()
        if self.is_done_below:
            if self.trees.parent is not None:
                mean.send(self.trees.parent, m.Done)
            elif mean.owner.may_close(mean):
                mean.close()

    def _on_subtree_ready(self) -> None:
        """Tell the parent that this subtree is ready. At the root, exclude outliers and begin."""
        mean = self._mean
        below = self._ready.values()
        own = mean.encoding.checksum
        reports = [report for each in below for report in each.reports or ()]
        if mean.report is not None and mean.offered:
            reports.append(mean.report)
        edges = {edge for each in below for edge in each.slow or ()}
        edges.update(mean.owner.slow_edges(), mean.encoding.slow_edges())
        slow = tuple(sorted(edges)[: m.MAX_REPORTS])
        floor = self._context.staleness.floor(self._context.now_s) if mean.offered else 0
        terms: dict[str, Any] = {
            "reference": own if all(each.reference == own for each in below) else 0,
            "floor": max([floor, *(each.floor for each in below)]),
            "kept": min([self._chunks.kept, *(each.kept for each in below)]),
        }
        if self.trees.parent is not None:
            sent = screening.largest_change_reports(reports) or UNSET
            mean.send(self.trees.parent, m.Ready, reports=sent, slow=slow or UNSET, **terms)
            return
        of_sites = self._context.limits.sites is not None
        if mean.round == 0:
            verdict = screening.find_excluded_from_merge(reports, of_sites)
        else:
            verdict = screening.find_excluded_from_mean(reports, of_sites)
        self._begin(replace(verdict, slow=slow), **terms)

    @property
    def _terms(self) -> dict[str, Any]:
        """The fields with which a message tells what the root has decided."""
        verdict = UNSET if self._mean.verdict == m.Verdict() else self._mean.verdict
        floor = self._mean.contribution.floor
        kept = self._chunks.kept
        return {"reference": self.agreed, "floor": floor, "kept": kept, "verdict": verdict}

    def _receivers(self, chunk: int) -> set[int]:
        """Return the peers that get the mean of `chunk` from this worker."""
        is_own = self.result_dead == self._mean.dead
        children = self.trees.position_for(chunk).children if is_own else []
        return {*children, *self._fetching}

    def _send_chunk(self, peer: int, chunk: int) -> None:
        """Send `peer` a chunk's final average, or its partial average on the way up the tree."""
        mean = self._mean
        fields = {"chunk": chunk, "asked_s": self._context.now_s, **self._terms}
        if peer in self._receivers(chunk):
            payload = self._encode_chunk(peer, chunk)
            mean.send(peer, m.Averaged, payload, of=self.result_dead, weight=mean.total, **fields)
        else:
            is_leaf = not self.trees.position_for(chunk).children
            is_left_out = is_leaf and mean.contribution.is_outdone
            weight = 0.0 if is_left_out else self.sums.average(chunk, self.agreed)
            payload = self._encode_chunk(peer, chunk) if weight else np.zeros(1, np.uint8)
            mean.send(peer, m.Partial, payload, weight=weight, **fields)

    def _encode_chunk(self, peer: int, chunk: int) -> Array:
        """Return the bytes of a chunk for `peer`: encoded, or the values themselves."""
        span = self._chunks.span(chunk)
        values = self._chunks.values[span]
        coded = self._chunks.encoded.get(chunk)
        if coded is None:
            return values.copy().view(np.uint8)
        return self._mean.encoding.payload_for(peer, values, span, coded, self.agreed)

    # receiving

    def receive(self, message: m.ReduceMessage, payload: Array | None) -> None:
        """Handle a message of a peer that agrees on which workers are dead."""
        mean = self._mean
        if isinstance(message, m.Partial) and message.verdict and not self.has_begun:
            self.trees.avoid_edges(message.verdict.slow)  # it has come before `Begin`
        if isinstance(message, m.Close):
            if mean.result is not None:  # otherwise it cannot be true that all workers have it
                mean.close()
        elif mean.closed:
            mean.send(message.src, m.Close)
        elif self._holds_result and isinstance(message, m.Ready | m.Begin | m.Partial):
            mean.send(message.src, m.Held, of=self.result_dead)
        elif message.src in self._allowed_senders(message) and self._handle(message, payload):
            self._repeat_at_s = -math.inf

    def _allowed_senders(self, message: m.ReduceMessage) -> Container[int | None]:
        match message:
            case m.Ready() | m.Done():
                return self.trees.children
            case m.Partial():
                return self.trees.position_for(message.chunk).children
            case m.Averaged():
                return self.trees.position_for(message.chunk).parent, self._source
            case m.Taken():
                return [*self._streams]
        return self.trees.peers()

    def _handle(self, message: m.ReduceMessage, payload: Array | None) -> bool:
        """Act on a message. Return whether to report our progress to the tree neighbours now."""
        chunks = self._chunks
        match message:
            case m.Ready():
                self._ready[message.src] = message
                if self.has_begun:
                    self._mean.send(message.src, m.Begin, **self._terms)
                return not self.has_begun
            case m.Begin() if message.src == self.trees.parent and not self.has_begun:
                self._begin_with(message)
                return self._mean.result is not None
            case m.Partial() | m.Averaged():
                return self._on_chunk(message, payload)
            case m.Taken():
                self._streams[message.src].on_reply(message.chunk, message.asked_s)
            case m.Held() if self._mean.result is None and self._source is None:
                has_other = chunks.fetched_of not in (
                    None,
                    message.of,
                )  # each of two groups has one
                chunks.keep(0 if has_other else chunks.kept)
                chunks.fetched_of = message.of
                self._expect_result(message.of, message.src)
                return True
            case m.Fetch() if self._offers_result and message.src not in self._fetching:
                self._fetching.add(message.src)
                lacking = sorted(chunk for chunk in chunks.have if chunk >= message.kept)
                self._streams[message.src].queue.extend(lacking)
            case m.Done():
                self._done.add(message.src)
                return True
        return False

    def _on_chunk(self, message: m.Partial | m.Averaged, payload: Array | None) -> bool:
        """Acknowledge and use a chunk. Return whether the result is complete."""
        mean = self._mean
        chunks = self._chunks
        chunk = message.chunk
        span = chunks.span(chunk)
        if payload is None or chunk >= chunks.count:
            return False
        size = chunks.values[span].size
        dtype = chunks.values.dtype
        values: Array | None = np.zeros(1, dtype)  # a mean without weight is not sent
        if message.weight or isinstance(message, m.Averaged):
            reference = message.reference
            values = mean.encoding.decode(payload, span, size, dtype, reference, message.src)
        if values is None:
            return False
        mean.send(message.src, m.Taken, chunk=chunk, asked_s=message.asked_s)
        if isinstance(message, m.Partial):
            if not self.has_begun:  # the sender has heard of it before this worker
                self._begin_with(message)
            if chunk < chunks.kept:
                return False
            if self.sums.add(message, values):
                self._on_chunk_summed(chunk)
        elif chunk not in chunks.have and message.of == self.result_dead:
            chunks.values[span] = values
            chunks.encoded.pop(chunk, None)
            if payload.nbytes < values.nbytes and message.reference == self.agreed:
                chunks.encoded[chunk] = mean.encoding.coded_in(payload, size)
            mean.total = message.weight
            mean.verdict = message.verdict or m.Verdict()
            parent = self.trees.position_for(chunk).parent
            # The parent has our sum, even if its `Taken` was lost.
            if parent is not None and parent in self._streams:
                self._streams[parent].in_flight.pop(chunk, None)
            self._on_chunk_averaged(chunk)
        return mean.result is not None

    # sums and means

    def _begin_with(self, message: m.WithVerdict) -> None:
        self._begin(message.verdict or m.Verdict(), message.reference, message.floor, message.kept)

    def _begin(self, verdict: m.Verdict, reference: int, floor: int, kept: int) -> None:
        """Fix this worker's contribution and start to sum, because all workers are ready.

        `reference` is the checksum of an earlier mean that all of them have, or 0.
        """
        mean = self._mean
        chunks = self._chunks
        mean.start()
        self.trees.avoid_edges(verdict.slow)
        self.has_begun = True
        mean.verdict = verdict
        self.agreed = reference if reference == mean.encoding.checksum else 0
        staleness = self._context.staleness
        is_behind = mean.is_of_models and (staleness.is_behind or staleness.reached < floor)
        all_count = not any(map(verdict.leaves_out, range(mean.owner.topology.n)))
        is_outdone = is_behind and staleness.reached < floor and all_count
        mean.contribution = Contribution(floor, is_behind, is_outdone)
        chunks.keep(min(kept, chunks.kept))
        self._begun_at = self._context.now_s, chunks.kept
        if not chunks.kept:
            chunks.lost_workers.clear()
        for child in self.trees.children:
            mean.send(child, m.Begin, None, **self._terms | {"reference": reference})
        if self.agreed and mean.encoding.is_result:
            chunks.memory = mean.vector
            mean.total = 1.0
            chunks.have.update(range(chunks.count))
            self._on_complete()
            return
        for chunk in range(chunks.kept, chunks.count):
            if not self.trees.position_for(chunk).children:
                self._on_chunk_summed(chunk)

    def _on_chunk_summed(self, chunk: int) -> None:
        """Send a chunk's finished partial average to the parent, or broadcast it from the root."""
        parent = self.trees.position_for(chunk).parent
        if parent is not None:
            self._streams.enqueue(parent, chunk)
            return
        self._mean.total = self.sums.average(chunk, self.agreed)
        self._on_chunk_averaged(chunk)

    def _on_chunk_averaged(self, chunk: int) -> None:
        """Forward the mean of a chunk, and complete the result after the last one."""
        self._chunks.have.add(chunk)
        for receiver in self._receivers(chunk):
            self._streams.enqueue(receiver, chunk)
        if self._chunks.are_complete:
            self._on_complete()

    def _on_complete(self) -> None:
        self._mean.complete(self.result_dead)
        self._holds_result = self._source is not None or self.result_dead != self._mean.dead
        self._source = None
