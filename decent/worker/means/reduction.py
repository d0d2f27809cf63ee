"""The global merge: a weighted mean over all workers, which tolerates failures. No I/O.

Messages follow spanning trees of the workers that are alive. These depend only on the topology and
the set of dead workers, so the workers do not have to agree on them. Chunks use trees with
different roots in turn, so that no worker sends much more than the others. Messages without a chunk
use the tree of the lowest worker. If workers report slow edges, the chunks' trees avoid them.

    up     Ready     my subtree has finished training, and has no open exchange; its reports
    down   Begin     all workers have: from now on, contributions do not change; the verdict on the
                     reports, which says whose weight is 0 (see `screening`)
    up     Partial   the mean of a chunk over the subtree, when all children have sent theirs
    down   Result    the mean of a chunk, as soon as it is known
    up     Done      my subtree has the whole result
    down   Close     all workers have it, which is final

Chunks go up and down at the same time, and each is acknowledged by `Taken`. Messages without a
chunk are repeated until they have an effect. Within one tree, every answer is a constant, so
repeats are harmless.

A worker that learns about another death starts again, on the tree without the dead worker. Within
one *revision* (see `merges`), sets of dead workers only grow, and every message has its sender's,
so all workers end on the same tree. A merge keeps the first chunks that all survivors have
finished, and sends its chunks in order so that few others are under way.

Workers also end with the same result if one dies while it is sent. A worker that has the whole
result keeps it, contributes nothing to later trees, and says so (`Held`). The other workers of such
a tree ask for this result (`Fetch`), and forward each chunk as it arrives.
"""

from bisect import insort
from collections import deque
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import Any, NamedTuple

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace

from decent.topology import Topology
from decent.topology.healing import HealingGraph
from decent.worker.codes.mean_chunks import MeanEncoding
from decent.worker.context import Context
from decent.worker.flow import MIN_WINDOW, ChunkStream
from decent.worker.means import screening
from decent.worker.slots import Array
from decent.worker.wire import messages as m

FIRST_MEAN = 1 << 40
"""the round of the first mean during the run (see `intervals`); the final merge is round 0"""
QUEUED_S = 1.0
"""If chunks to all peers take longer, they queue on the uplink, and the peers share one window."""
MAX_TREES = 64
"""the most spanning trees that the chunks of a mean use in turn"""
LIGHT = 1 / 8
"""A worker with less than this share of the mean weight rounds no sum. The error would be added to
its own model, divided by its share."""
STALE_WEIGHT = 1e-15
"""the factor of a model that is behind, in a merge. With 0, its chunks could not be rounded"""

Graph = Topology | HealingGraph
Tree = dict[int, int | None]
"""the parent of each worker that is alive; that of the root is None"""


def _edges_without(topology: Graph, dead: Container[int]) -> Callable[[int], Iterable[int]]:
    """Return a function that gives a worker's neighbours, which may include dead ones."""
    if isinstance(topology, Topology):
        return topology.neighbours
    return partial(topology.neighbours, absent={k for k in range(topology.n) if k in dead})


def spanning_tree(
    topology: Graph, dead: Container[int], root: int | None = None, slow: Container[m.Pair] = ()
) -> Tree:
    """Return a tree of all workers that are alive.

    The search is breadth-first, and starts at the root, by default the lowest worker. If the graph
    has several parts without the dead workers, the lowest worker of each further part becomes a
    child of the root, although they have no edge: the merge includes *all* workers that are alive.
    A `slow` edge is used only if no other edge leads to a further worker.
    """
    alive = [worker for worker in range(topology.n) if worker not in dead]
    if root is None:
        root = alive[0]
    neighbours = _edges_without(topology, dead)
    parents: Tree = {}
    for start in (root, *alive):
        if start in parents:
            continue
        parents[start] = root if parents else None
        queue = deque([start])
        detours = deque[tuple[int, int]]()
        while queue:
            worker = queue.popleft()
            for peer in sorted(neighbours(worker)):
                if peer in dead or peer in parents:
                    continue
                if (min(worker, peer), max(worker, peer)) in slow:
                    detours.append((worker, peer))
                else:
                    parents[peer] = worker
                    queue.append(peer)
            while detours and not queue:
                worker, peer = detours.popleft()
                if peer not in parents:
                    parents[peer] = worker
                    queue.append(peer)
    return parents


def spanning_trees(
    topology: Graph, dead: Container[int] = (), slow: Container[m.Pair] = ()
) -> list[Tree]:
    """Return up to `MAX_TREES` spanning trees, over which an all-reduce spreads its chunks.

    Other messages use the first of those that avoid no edges. If the dead workers cut the graph,
    there is only one tree, so that few workers without an edge have to connect.
    """
    first = spanning_tree(topology, dead, slow=slow)
    neighbours = _edges_without(topology, dead)
    for worker, parent in first.items():
        if parent is not None and parent not in neighbours(worker):
            return [first]

    def has_fast_edge(worker: int) -> bool:
        edges = ((min(worker, k), max(worker, k)) for k in neighbours(worker) if k in first)
        return any(edge not in slow for edge in edges)

    # A root sends its chunks over all its edges.
    roots = sorted(filter(has_fast_edge, first)) or sorted(first)
    return [spanning_tree(topology, dead, root, slow) for root in roots[:MAX_TREES]]


class TreePosition(NamedTuple):
    """The neighbours of one worker in a tree. The root has no parent."""

    parent: int | None
    children: list[int]


@dataclass(frozen=True)
class _TreeChoice:
    """The arguments of `spanning_trees`. Topologies are compared by `id`, which costs nothing."""

    topology: Graph = field(compare=False)
    topology_id: int
    dead: tuple[int, ...]
    slow: tuple[m.Pair, ...]


@lru_cache(maxsize=4)
def _trees_with_children(choice: _TreeChoice) -> list[tuple[Tree, dict[int | None, list[int]]]]:
    """Return the `spanning_trees`, each with the children of its workers.

    They are cached, because all workers of a simulation and all their means need the same.
    """
    found = []
    for tree in spanning_trees(choice.topology, {*choice.dead}, {*choice.slow}):
        children: dict[int | None, list[int]] = {}
        for child, parent in tree.items():
            children.setdefault(parent, []).append(child)
        found.append((tree, children))
    return found


@dataclass(eq=False)
class TreeAllReduce:
    """One worker's side of a fault-tolerant tree all-reduce that computes a weighted mean.

    `stream` returns the stream of chunks to a peer. `freeze` is called once, when the contribution
    must not change any more. From then on, `vector` must not change.
    """

    context: Context
    topology: Graph
    round: int
    vector: Array
    offered: float  # the weight of this worker, unless the verdict leaves it out
    stream: Callable[[int], ChunkStream]
    dead: tuple[int, ...]  # in ascending order
    freeze: Callable[[], object]
    first_tree: int = 0  # number of the tree that the first chunk uses, counted in a circle
    encoding: MeanEncoding = field(
        default_factory=MeanEncoding
    )  # may be replaced until the first poll
    report: m.Report | None = None  # this too
    verdict: m.Verdict = field(default_factory=m.Verdict)  # final when the result is
    result: Array | None = None  # set when it is complete; does not change afterwards
    among: tuple[int, ...] = ()  # the workers in the result
    total: float | None = None  # the sum of all weights, when a result has it
    started: bool = False  # the contribution is fixed, so this worker takes part in no exchange
    closed: bool = False
    polled: bool = False  # `poll` was called, so no exchange or mean is open any more
    rounded: Array | None = None
    """in the final merge: the instrument's sums of what rounding has added to `vector`"""
    _result_dead: tuple[int, ...] = ()  # the dead workers of the tree that the means belong to
    slow_edges: Callable[[], Iterable[m.Pair]] = tuple  # of this worker
    is_of_models: bool = True  # and not, say, of their losses
    is_behind: bool = False  # this worker's model, when the contributions were fixed
    revision: int = 0
    may_close: Callable[[], bool] = lambda: True
    in_kept_chunks: set[int] = field(default_factory=set)
    """the lost workers that some chunks of the result have"""

    def __post_init__(self) -> None:
        self.me = self.context.me
        self.limits = self.context.limits
        self.chunks = -(-self.vector.size // self.limits.chunk)
        self._memory: Array | None = None
        self._have: set[int] = set()  # chunks whose mean is known
        self._kept = 0  # the first chunks, whose means are from an earlier tree
        self._encoded: dict[int, Array] = {}  # chunk → its bytes, if its values were encoded
        self._agreed = 0  # once begun: the checksum of the reference that all workers have, or 0
        self._floor = 0
        self._is_outdone = False  # this worker's model is behind one that counts in the mean
        self._begun_at = 0.0, 0  # the time, and the chunks that it had then
        self._fetched_of: tuple[int, ...] | None = None  # the dead workers of a held result
        self._use_tree(self.dead)

    @property
    def _values(self) -> Array:
        """First the sums, then the means. Their memory is allocated when it is first needed."""
        if self._memory is None:
            self._memory = np.empty_like(self.vector)
        return self._memory

    def _use_tree(self, dead: tuple[int, ...]) -> None:
        """Restart the all-reduce on spanning trees without the workers `dead`."""
        while self._kept in self._have and self.round < FIRST_MEAN:
            self._kept += 1
        if self._kept and self.result is None:
            self.in_kept_chunks |= {*dead} - {*self.dead}
        if self._agreed:  # which the workers of the next tree may not all have
            self._encoded.clear()
        self.dead = dead
        self._places = self._find_places(slow=())
        self.parent, self.children = self._places[0]
        self._slow: tuple[m.Pair, ...] = ()  # the edges that `_places` avoid
        self._begun = False
        self._agreed = 0
        self._ready: dict[int, m.Ready] = {}  # by child
        self._done: set[int] = set()  # children
        self._from_earlier_tree = self.result is not None
        self._expect_result(self._result_dead if self._from_earlier_tree else dead)

    def _avoid_edges(self, slow: tuple[m.Pair, ...]) -> None:
        """Choose the trees of the chunks again, before the first chunk is sent."""
        if slow != self._slow and not self._begun:
            self._slow = slow
            self._places = self._find_places(slow)

    def _find_places(self, slow: tuple[m.Pair, ...]) -> list[TreePosition]:
        """Return this worker's place in each of the trees that avoid the `slow` edges."""
        choice = _TreeChoice(self.topology, id(self.topology), self.dead, slow)
        trees = _trees_with_children(choice)
        return [TreePosition(tree[self.me], [*below.get(self.me, ())]) for tree, below in trees]

    def _expect_result(self, dead: tuple[int, ...], source: int | None = None) -> None:
        """Reset the buffers to receive the mean of all workers except `dead`. If `source` is given,
        that peer already has the result from an earlier attempt."""
        self._result_dead = dead
        self._source = source
        self._weights: list[dict[int, float]] = [{} for _ in self._places]
        """for each tree: the weights of the subtrees below this worker"""
        self._missing: dict[int, set[int]] = {}  # chunk → children whose means have not arrived
        self._averaged: set[int] = set()  # chunks with the mean of this subtree
        self._keep_chunks(self.chunks if self._from_earlier_tree else self._kept)
        self._streams: dict[int, ChunkStream] = {}
        self._fetching: set[int] = set()  # peers that get the whole result from this worker
        self._repeat_at_s = -np.inf

    def _keep_chunks(self, count: int) -> None:
        """Forget all means but the first `count`."""
        self._kept = count
        self._have = {*range(count)}
        self._encoded = {k: each for k, each in self._encoded.items() if k < count}

    @property
    def weight(self) -> float:
        """The weight of this worker in the mean."""
        if self.verdict.leaves_out(self.me) or (self.among and self.me not in self.among):
            return 0.0
        if self.is_behind:
            return STALE_WEIGHT * self.offered if self.round < FIRST_MEAN else 0.0
        return self.offered

    @property
    def has_means(self) -> bool:
        """True if this worker has the mean of at least one chunk."""
        return bool(self._have)

    def progress(self) -> tuple[float, float]:
        """Return the share of the result that has arrived, and the time that the rest will take.

        Both are 0 unless chunks are arriving.
        """
        began_s, before = self._begun_at
        have = len(self._have)
        if not (self._begun and before < have < self.chunks):
            return 0.0, 0.0
        chunk_s = (self.context.now_s - began_s) / (have - before)
        return have / self.chunks, chunk_s * (self.chunks - have)

    @property
    def is_done_below(self) -> bool:
        """True if this worker has every chunk, and each child has reported that it is done."""
        return len(self._have) == self.chunks and len(self._done) == len(self.children)

    @property
    def _offers_result(self) -> bool:
        """True if this worker has the result of an earlier tree, or is fetching it."""
        return self._from_earlier_tree or self._source is not None

    def _place_in_tree(self, chunk: int) -> TreePosition:
        """Return this worker's place in the tree that `chunk` uses."""
        return self._places[self._tree_of_chunk(chunk)]

    def _tree_of_chunk(self, chunk: int) -> int:
        """Return the number of the tree that `chunk` uses."""
        return (self.first_tree + chunk) % len(self._places)

    def _receivers(self, chunk: int) -> set[int]:
        """Return the peers that get the mean of `chunk` from this worker."""
        children = self._place_in_tree(chunk).children if self._result_dead == self.dead else []
        return {*children, *self._fetching}

    def models_sent(self) -> float:
        """Return how many whole vectors this worker sends if no chunk is sent twice."""
        places = [self._place_in_tree(chunk) for chunk in range(self.chunks)]
        sent = [len(place.children) + (place.parent is not None) for place in places]
        return sum(sent) / self.chunks

    @property
    def has_zero_total_weight(self) -> bool:
        """Whether all workers have weight 0, so that the average is undefined.

        Every worker has to learn this.
        """
        return self.total == 0

    @property
    def has_only_stale_models(self) -> bool:
        """True if all models in the result were behind, as their tiny total weight shows."""
        return self.is_behind and (self.total or 0.0) < self.offered * STALE_WEIGHT**0.5

    def peers(self) -> list[int]:
        """Return the neighbours in the tree."""
        if self.parent is None:
            return list(self.children)
        return [*self.children, self.parent]

    def all_peers(self) -> set[int]:
        """Return the neighbours in all trees."""
        near = {peer for place in self._places for peer in (place.parent, *place.children)}
        return {peer for peer in near if peer is not None}

    def restore_result(
        self, result: Array, among: Iterable[int], total: float, verdict: m.Verdict
    ) -> None:
        """Restore a finished result from a checkpoint, so that other workers can fetch it."""
        self.verdict = verdict
        self.among = tuple(among)
        self.total = total
        self._values[:] = result
        self.result = self._values
        self.started = True
        self._from_earlier_tree = True
        self._expect_result(tuple({*range(self.topology.n)} - {*self.among}))

    def exclude(self, dead: Iterable[int]) -> bool:
        """Restart the all-reduce without the workers `dead`; return False if none is new.

        They must not include this worker.
        """
        excluded = {*self.dead, *dead}
        if len(excluded) == len(self.dead):
            return False
        self._use_tree(tuple(sorted(excluded)))
        return True

    def revise(self, revision: int, dead: Iterable[int]) -> None:
        """Begin again with all workers but the `dead`. Only a complete result is kept."""
        self.revision = revision
        if self.result is None:
            self._keep_chunks(0)
        self._use_tree(tuple(sorted(dead)))

    def is_same_attempt(self, message: m.ReduceMessage) -> bool:
        return (message.revision, message.dead) == (self.revision, self.dead)

    def stop_sending(self) -> None:
        """Wait for a revision, because the others go on without this worker."""
        if self._begun:
            self._use_tree(self.dead)

    def uses(self, memory: Array) -> bool:
        """Return whether the sums and means are kept in `memory`."""
        return self._memory is memory

    def move_to(self, memory: Array | None) -> None:
        """Keep the sums and means in `memory` from now on; with None, in memory of their own.

        Only chunks in use are copied. The system provides no pages for the others.
        """
        former = self._memory
        self._memory = memory
        if former is None:
            return
        for chunk in sorted({*self._missing, *self._averaged, *self._have}):
            span = self._chunk_span(chunk)
            self._values[span] = former[span]
            self.context.keep_alive()
        if self.result is not None:
            self.result = self._values

    def free(self) -> None:
        """Release the memory, when the merge is closed and the result has been used."""
        empty = np.empty(0, self.vector.dtype)
        self._memory = empty
        self.vector = empty
        self.result = empty
        self.encoding = MeanEncoding()
        self._encoded.clear()

    # sending

    def poll(self) -> None:
        """Send the control messages and chunks that are due. No pairwise exchange may be open."""
        if not self.polled:
            self.polled = True
            self._repeat_at_s = -np.inf
        if self.closed:
            return
        if self.context.now_s >= self._repeat_at_s:
            self._repeat_at_s = self.context.now_s + self.limits.retry_s
            self._send_progress()
        if self.closed:  # by the root, just now
            return
        for peer, stream in self._streams.items():
            for chunk in stream.overdue_chunks() if self._is_in_order else stream.chunks_to_send():
                self._send_chunk(peer, chunk)
        while self._is_in_order and (peers := self._peers_with_room()):
            peer = min(peers, key=lambda each: self._streams[each].queue[0])
            chunk = self._streams[peer].queue.popleft()
            self._streams[peer].on_sent(chunk)
            self._send_chunk(peer, chunk)

    @property
    def _is_in_order(self) -> bool:
        return self.round < FIRST_MEAN

    def _peers_with_room(self) -> list[int]:
        """Return the peers to which a further chunk may be sent now."""
        streams = self._streams.values()
        chunk_s = min((each.round_trip.chunk_s for each in streams), default=0.0)
        is_queued = self._is_in_order and chunk_s > QUEUED_S
        if is_queued and sum(len(each.in_flight) for each in streams) >= MIN_WINDOW:
            return []
        return [peer for peer, stream in self._streams.items() if stream.open]

    def next_s(self) -> float:
        """Return the time at which `poll` has to be called next."""
        if self.closed:
            return np.inf
        if self._peers_with_room():
            return -np.inf
        return min([self._repeat_at_s, *(each.retry_at_s() for each in self._streams.values())])

    def send_heartbeats(self) -> None:
        """Send heartbeats along the tree, whose edges may be missing in the topology."""
        if not self.closed:
            for peer in self.peers():
                self.send_dead_workers(peer)

    def send_dead_workers(self, to: int) -> None:
        self._send(to, m.DeadWorkers)

    def _send_progress(self) -> None:
        """Tell the neighbours in the tree how far this worker is."""
        if self._offers_result:
            for peer in self.peers():
                if peer == self._source:
                    self._send(peer, m.Fetch, kept=self._kept)
                else:
                    self._send(peer, m.Held, of=self._result_dead)
        elif not self._begun and len(self._ready) == len(self.children):
            self._on_subtree_ready()
        if self.is_done_below:
            if self.parent is not None:
                self._send(self.parent, m.Done)
            elif self.may_close():
                self.close()

    def _on_subtree_ready(self) -> None:
        """Tell the parent that this subtree is ready. At the root, exclude outliers and begin."""
        own = self.encoding.checksum
        reference = own if all(each.reference == own for each in self._ready.values()) else 0
        reports = [report for each in self._ready.values() for report in each.reports or ()]
        if self.report is not None and self.offered:
            reports.append(self.report)
        below = [edge for each in self._ready.values() for edge in each.slow or ()]
        slow = tuple(
            sorted({*below, *self.slow_edges(), *self.encoding.slow_edges()})[: m.MAX_REPORTS]
        )
        floor = self.context.staleness.floor(self.context.now_s) if self.offered else 0
        terms: dict[str, Any] = {
            "reference": reference,
            "floor": max([floor, *(each.floor for each in self._ready.values())]),
            "kept": min([self._kept, *(each.kept for each in self._ready.values())]),
        }
        if self.parent is not None:
            sent = screening.largest_change_reports(reports) or UNSET
            self._send(self.parent, m.Ready, reports=sent, slow=slow or UNSET, **terms)
            return
        of_sites = self.context.limits.sites is not None
        if self.round == 0:
            verdict = screening.find_excluded_from_merge(reports, of_sites)
        else:
            verdict = screening.find_excluded_from_mean(reports, of_sites)
        self._freeze_contribution(replace(verdict, slow=slow), **terms)

    @property
    def _terms(self) -> dict[str, Any]:
        """The fields with which a message tells what the root has decided."""
        verdict = UNSET if self.verdict == m.Verdict() else self.verdict
        kept = self._kept
        return {"reference": self._agreed, "floor": self._floor, "kept": kept, "verdict": verdict}

    def _begin_with(self, message: m.WithVerdict) -> None:
        verdict = message.verdict or m.Verdict()
        self._freeze_contribution(verdict, message.reference, message.floor, message.kept)

    def _send_chunk(self, peer: int, chunk: int) -> None:
        """Send `peer` a chunk's final average, or its partial average on the way up the tree."""
        fields = {"chunk": chunk, "asked_s": self.context.now_s, **self._terms}
        if peer in self._receivers(chunk):
            payload = self._encode_chunk(peer, chunk)
            self._send(peer, m.Result, payload, of=self._result_dead, weight=self.total, **fields)
        else:
            is_leaf = not self._place_in_tree(chunk).children
            weight = 0.0 if is_leaf and self._is_outdone else self._sum_to_mean(chunk)
            payload = self._encode_chunk(peer, chunk) if weight else np.zeros(1, np.uint8)
            self._send(peer, m.Partial, payload, weight=weight, **fields)

    def _encode_chunk(self, peer: int, chunk: int) -> Array:
        """Return the bytes of a chunk for `peer`: encoded, or the values themselves."""
        span = self._chunk_span(chunk)
        if chunk in self._encoded:
            coded = self._encoded[chunk]
            return self.encoding.payload_for(peer, self._values[span], span, coded, self._agreed)
        return self._values[span].copy().view(np.uint8)

    # receiving

    def receive(self, message: m.ReduceMessage, payload: Array | None) -> None:
        """Handle a message of this all-reduce from a peer that agrees on which workers are dead."""
        if isinstance(message, m.Partial) and message.verdict:  # it may come before `Begin`
            self._avoid_edges(message.verdict.slow)
        if isinstance(message, m.Close):
            if self.result is not None:  # otherwise it cannot be true that all workers have it
                self.close()
        elif self.closed:
            self._send(message.src, m.Close)
        elif self._from_earlier_tree and isinstance(message, m.Ready | m.Begin | m.Partial):
            self._send(message.src, m.Held, of=self._result_dead)
        elif message.src in self._allowed_senders(message) and self._handle(message, payload):
            self._repeat_at_s = -np.inf

    def _allowed_senders(self, message: m.ReduceMessage) -> Container[int | None]:
        match message:
            case m.Ready() | m.Done():
                return self.children
            case m.Partial():
                return self._place_in_tree(message.chunk).children
            case m.Result():
                return self._place_in_tree(message.chunk).parent, self._source
            case m.Taken():
                return [*self._streams]
        return self.peers()

    def _handle(self, message: m.ReduceMessage, payload: Array | None) -> bool:
        """Act on a message. Return whether to report our progress to the tree neighbours now."""
        match message:
            case m.Ready():
                self._ready[message.src] = message
                if self._begun:
                    self._send(message.src, m.Begin, **self._terms)
                return not self._begun
            case m.Begin() if message.src == self.parent and not self._begun:
                self._begin_with(message)
                return self.result is not None
            case m.Partial() | m.Result():
                return self._on_chunk(message, payload)
            case m.Taken():
                self._streams[message.src].on_reply(message.chunk, message.asked_s)
            case m.Held() if self.result is None and self._source is None:
                if self._fetched_of not in (None, message.of):  # two groups have each a result
                    self._keep_chunks(0)
                self._fetched_of = message.of
                self._expect_result(message.of, message.src)
            case m.Fetch() if self._offers_result and message.src not in self._fetching:
                self._fetching.add(message.src)
                lacking = sorted(chunk for chunk in self._have if chunk >= message.kept)
                self._stream_to(message.src).queue.extend(lacking)
            case m.Done():
                self._done.add(message.src)
                return True
        return False

    def _on_chunk(self, message: m.Partial | m.Result, payload: Array | None) -> bool:
        """Acknowledge and use a chunk. Return whether the result is complete."""
        chunk = message.chunk
        span = self._chunk_span(chunk)
        if payload is None or chunk >= self.chunks:
            return False
        size = self._values[span].size
        dtype = self._values.dtype
        values: Array | None = np.zeros(1, dtype)  # a mean without weight is not sent
        if message.weight or isinstance(message, m.Result):
            reference = message.reference
            values = self.encoding.decode(payload, span, size, dtype, reference, message.src)
        if values is None:
            return False
        self._send(message.src, m.Taken, chunk=chunk, asked_s=message.asked_s)
        if isinstance(message, m.Partial):
            if not self._begun:  # the sender has heard of it before this worker
                self._begin_with(message)
            if chunk < self._kept:
                return False
            missing = self._start_sum(chunk)
            if message.src in missing:
                missing.discard(message.src)
                self._weights[self._tree_of_chunk(chunk)][message.src] = message.weight
                if message.weight != 1:
                    values = values * values.dtype.type(message.weight)
                self._values[span] += values
                if not missing:
                    self._on_chunk_summed(chunk)
        elif chunk not in self._have and message.of == self._result_dead:
            self._values[span] = values
            self._encoded.pop(chunk, None)
            if payload.nbytes < values.nbytes and message.reference == self._agreed:
                self._encoded[chunk] = self.encoding.coded_in(payload, size)
            self.total = message.weight
            self.verdict = message.verdict or m.Verdict()
            parent = self._place_in_tree(chunk).parent
            if parent in self._streams:  # it has our sum, even if its `Taken` was lost
                self._streams[parent].in_flight.pop(chunk, None)
            self._on_chunk_averaged(chunk)
        return self.result is not None

    # sums and means

    def _freeze_contribution(
        self, verdict: m.Verdict, reference: int, floor: int, kept: int
    ) -> None:
        """Freeze this worker's input and start to sum, because all workers are ready.

        `reference` is the checksum of an earlier mean that all of them have, or 0.
        """
        self._start()
        self._avoid_edges(verdict.slow)
        self._begun = True
        self.verdict = verdict
        self._agreed = reference if reference == self.encoding.checksum else 0
        self.rounded = None
        self._floor = floor
        staleness = self.context.staleness
        self.is_behind = self.is_of_models and (staleness.is_behind or staleness.reached < floor)
        all_count = not any(map(verdict.leaves_out, range(self.topology.n)))
        self._is_outdone = self.is_behind and staleness.reached < floor and all_count
        self._keep_chunks(min(kept, self._kept))
        self._begun_at = self.context.now_s, self._kept
        if not self._kept:
            self.in_kept_chunks.clear()
        for child in self.children:
            self._send(child, m.Begin, None, **self._terms | {"reference": reference})
        if self._agreed and self.encoding.is_result:
            self._memory = self.vector
            self.total = 1.0
            self._have.update(range(self.chunks))
            self._on_complete()
            return
        for chunk in range(self._kept, self.chunks):
            if not self._place_in_tree(chunk).children:
                self._on_chunk_summed(chunk)

    def _start(self) -> None:
        if not self.started:
            self.started = True
            self.freeze()

    def _start_sum(self, chunk: int) -> set[int]:
        """Initialise a chunk's sum if necessary, and return the children yet to contribute."""
        if chunk not in self._missing:
            weight = self.vector.dtype.type(self.weight)
            span = self._chunk_span(chunk)
            np.multiply(self.vector[span], weight, out=self._values[span])
            self._missing[chunk] = {*self._place_in_tree(chunk).children}
        return self._missing[chunk]

    def _on_chunk_summed(self, chunk: int) -> None:
        """Send a chunk's finished partial average to the parent, or broadcast it from the root."""
        parent = self._place_in_tree(chunk).parent
        if parent is not None:
            self._enqueue(parent, chunk)
            return
        self.total = self._sum_to_mean(chunk)
        self._on_chunk_averaged(chunk)

    def _sum_to_mean(self, chunk: int) -> float:
        """Divide a chunk's weighted sum by its total weight, and return that weight.

        The mean may be rounded.
        """
        total = sum(self._weights[self._tree_of_chunk(chunk)].values(), self.weight)
        if chunk in self._averaged:
            return total
        self._averaged.add(chunk)
        span = self._chunk_span(chunk)
        values = self._values[span]
        if self._place_in_tree(chunk).children:
            values /= values.dtype.type(total or 1.0)
        else:
            values[:] = self.vector[span]
        # only a worker with a weight can count what is rounded off
        workers = self.topology.n - len(self.dead)
        is_light = self.round >= FIRST_MEAN and self.weight < LIGHT * total / workers
        may_round = self.weight and not is_light
        encoded = self.encoding.encode(values, span, self._agreed) if may_round else None
        if encoded is not None:
            self._absorb_rounding_error(chunk, encoded.values, total)
            values[:] = encoded.values
            self._encoded[chunk] = encoded.payload
        return total

    def _absorb_rounding_error(self, chunk: int, rounded: Array, total: float) -> None:
        """Attribute the quantization error of a partial average to this worker's input.

        Then the result is still the mean of all contributions.
        """
        span = self._chunk_span(chunk)
        is_final = self.round < FIRST_MEAN
        if not is_final and not self._place_in_tree(chunk).children:
            self.vector[span] = rounded
            return
        change = (rounded - self._values[span]) * rounded.dtype.type(total / self.weight)
        if is_final:  # the vector is the worker's own model, which training may be saving now
            sums = self.context.instrument.sums_of(chunk, change)
            self.rounded = sums if self.rounded is None else self.rounded + sums
        else:
            self.vector[span] += change

    def _on_chunk_averaged(self, chunk: int) -> None:
        """Forward the mean of a chunk, and complete the result after the last one."""
        self._have.add(chunk)
        for receiver in self._receivers(chunk):
            self._enqueue(receiver, chunk)
        if len(self._have) == self.chunks:
            self._on_complete()

    def _on_complete(self) -> None:
        self._start()  # a worker that only fetches the result has not heard of the beginning
        self.result = self._values
        self.among = tuple(sorted({*range(self.topology.n)} - {*self._result_dead}))
        self._from_earlier_tree = self._source is not None or self._result_dead != self.dead
        self._source = None

    def close(self) -> None:
        """Note that all workers have the result, and tell the children."""
        if not self.closed:
            self.closed = True
            for child in self.children:
                self._send(child, m.Close)

    def _enqueue(self, peer: int, chunk: int) -> None:
        queue = self._stream_to(peer).queue
        if self._is_in_order:
            insort(queue, chunk)
        else:
            queue.append(chunk)

    def _stream_to(self, peer: int) -> ChunkStream:
        if peer not in self._streams:
            self._streams[peer] = self.stream(peer)
        return self._streams[peer]

    def _chunk_span(self, chunk: int) -> slice:
        return slice(chunk * self.limits.chunk, (chunk + 1) * self.limits.chunk)

    def _send(
        self, to: int, kind: type[m.ReduceMessage], payload: Array | None = None, **fields: Any
    ) -> None:
        fields |= {"round": self.round, "dead": self.dead, "revision": self.revision}
        self.context.send(to, kind, payload, **fields)

    def tell_dead(self, worker: int) -> None:
        """Tell a worker who is left out, and whether that is final."""
        self._send(worker, m.Close if self.closed else m.DeadWorkers)
