"""Edges as an array of pairs, and checks of them.

The functions work on whole arrays, since a complete graph of 2,000 workers has two million edges. A
pair is (i, j), two workers counted from 0; `Pairs` has the shape [edges, 2].
"""

import reprlib
from collections.abc import Iterable
from itertools import chain

import numpy as np
from numpy.typing import NDArray

from decent.errors import TopologyError

Edge = tuple[int, int]
Pairs = NDArray[np.int64]

LINK_KEYS = ("round_trip_ms", "bandwidth_mbps", "jitter", "loss", "relayed")
"""Keys of an edge in a file that describe its link."""
MAX_WORKERS = 10_000_000
MAX_EDGES = 2 * MAX_WORKERS
"""An edge takes about 300 bytes. No graph with up to four neighbours per worker has too many."""
MAX_MATRIX = 2**15
"""Workers of a matrix with an entry for each pair, which then takes 8 GiB."""


def check_size(n: int, edges: int = 0, graph: str = "the graph") -> None:
    """Raise TopologyError if `n` workers or this number of `edges` are too many for a topology."""
    if n > MAX_WORKERS:
        raise TopologyError(
            f"{reprlib.repr(int(n))} workers are too many for a topology",
            remedy=f"use at most {MAX_WORKERS:,}",
        )
    if edges > MAX_EDGES:
        raise TopologyError(
            f"{graph} of {n:,} workers would have {edges:,} edges, and the limit is {MAX_EDGES:,}",
            remedy="use fewer workers, or a graph with fewer edges, such as circulant",
        )


def check_matrix_size(n: int) -> None:
    """Raise TopologyError if `n` workers are too many for a matrix of all pairs."""
    if n > MAX_MATRIX:
        raise TopologyError(
            f"{n:,} workers are too many for a method that needs a matrix of all pairs",
            remedy=f"use at most {MAX_MATRIX:,}",
        )


def square_matrix(n: int) -> NDArray[np.float64]:
    """Return zeros for each pair of `n` workers, [n, n]. Raises TopologyError for too many."""
    check_matrix_size(n)
    return np.zeros((n, n))


def as_pairs(edges: Iterable[Edge] | Pairs) -> Pairs:
    """Return the edges as an array [edges, 2], in the order given.

    Raises TopologyError if an edge does not have two ends.
    """
    if isinstance(edges, np.ndarray):
        return edges.astype(np.int64, copy=False).reshape(-1, 2)
    listed = edges if isinstance(edges, (list, tuple)) else list(edges)
    if set(map(len, listed)) - {2}:
        wrong = next(edge for edge in listed if len(edge) != 2)
        raise TopologyError(
            f"edge {wrong} does not have two ends", remedy="give the numbers of two workers"
        )
    try:
        flat = np.fromiter(chain.from_iterable(listed), np.int64, 2 * len(listed))
    except OverflowError as error:
        raise TopologyError(
            f"an edge names a worker number that is too large ({error})",
            remedy="count workers from 0",
        ) from error
    return flat.reshape(-1, 2)


def as_edges(pairs: Pairs) -> tuple[Edge, ...]:
    """Return the rows of `pairs` as tuples of int."""
    i, j = pairs.T.tolist()
    return tuple(zip(i, j, strict=True))


def unique_pairs(n: int, edges: Iterable[Edge]) -> Pairs:
    """Return each edge of `n` workers once: sorted, and (i, j) with i ≤ j."""
    i, j = np.sort(as_pairs(edges), axis=1).T
    keys = np.sort(i * n + j)
    return np.stack(np.divmod(keys[np.diff(keys, prepend=-1) > 0], n), axis=1)


def check_edges(n: int, pairs: Pairs) -> None:
    """Raise TopologyError unless `pairs` are the sorted edges of a simple graph of `n` workers."""
    i, j = pairs.T
    steps = np.diff(i * n + j, prepend=-1)
    outside = np.any((pairs < 0) | (pairs >= n), axis=1)
    for wrong, problem, remedy in (
        (
            outside,
            f"has an end that is not a worker from 0 to {n - 1}",
            f"there are {n} workers: count from 0",
        ),
        (i == j, "connects a worker to itself", "remove it"),
        (
            (i > j) | (steps < 0),
            "is out of order: edges are (i, j) with i < j, and sorted",
            "use Topology.from_edges, which sorts them",
        ),
        (steps == 0, "is given twice", "add the two rates into one edge"),
    ):
        if wrong.any():
            edge = tuple(pairs[int(np.argmax(wrong))].tolist())
            raise TopologyError(f"edge {edge} {problem}", remedy=remedy)


def components(n: int, pairs: Pairs) -> Pairs:
    """Label each of `n` workers with the lowest rank in its connected component, [n].

    Each iteration joins the two components of every edge under the lower of their heads, and then
    points every worker at the head of its component. A few iterations are enough for any graph.
    """
    head = np.arange(n)
    while True:
        ends = head[pairs]
        lower = ends.min(axis=1, initial=n)
        np.minimum.at(head, ends[:, 0], lower)
        np.minimum.at(head, ends[:, 1], lower)
        while (head[head] != head).any():
            head = head[head]
        if (ends[:, 0] == ends[:, 1]).all():
            return head


def connected(n: int, edges: Iterable[Edge] | Pairs) -> bool:
    """Return whether these edges connect all `n` workers."""
    return not components(n, as_pairs(edges)).any()
