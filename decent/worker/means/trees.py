"""The spanning trees of a mean. They depend only on the graph, the dead workers and the slow edges,
so the workers do not have to agree on them.

Every worker is the root of one tree, and the chunks use the trees in turn. So each worker sends
about two models, and on a complete graph with n workers a link carries 2/n of a model each way. A
ring all-reduce sends as much, but over one link of each worker, and in 2(n − 1) steps that wait for
each other.

The trees avoid edges whose round trips are far longer than a worker's others, so a chunk crosses
between two sites once in each direction. If sites differ only in bandwidth, that shows once chunks
have used these edges: after gossip, or after one periodic mean.
"""

from collections import deque
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from typing import NamedTuple

from decent.topology import Topology
from decent.topology.healing import HealingGraph
from decent.worker.wire import messages as m

MAX_TREES = 64
"""the most spanning trees that the chunks of a mean use in turn"""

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


class TreePositions:
    """The positions of worker `me` in the trees without the `dead` workers.

    The first chunk uses the tree number `first`, counted in a circle. `parent` and `children` are
    those for messages without a chunk, in the tree of the lowest worker.
    """

    def __init__(self, topology: Graph, me: int, dead: tuple[int, ...], first: int) -> None:
        self.first = first
        self._me = me
        self._choice = _TreeChoice(topology, id(topology), dead, slow=())
        self._positions = self._find_positions()
        self.parent, self.children = self._positions[0]

    def _find_positions(self) -> list[TreePosition]:
        trees = _trees_with_children(self._choice)
        return [TreePosition(tree[self._me], [*below.get(self._me, ())]) for tree, below in trees]

    def avoid_edges(self, slow: tuple[m.Pair, ...]) -> None:
        """Choose the trees of the chunks again."""
        if slow != self._choice.slow:
            self._choice = replace(self._choice, slow=slow)
            self._positions = self._find_positions()

    def number_for(self, chunk: int) -> int:
        """Return the number of the tree that `chunk` uses."""
        return (self.first + chunk) % len(self._positions)

    def position_for(self, chunk: int) -> TreePosition:
        return self._positions[self.number_for(chunk)]

    def peers(self) -> list[int]:
        """Return the neighbours in the tree for messages without a chunk."""
        return [*self.children] if self.parent is None else [*self.children, self.parent]

    def all_peers(self) -> set[int]:
        """Return the neighbours in all trees."""
        near = {peer for each in self._positions for peer in (each.parent, *each.children)}
        return {peer for peer in near if peer is not None}
