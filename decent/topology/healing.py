"""Graphs among the workers that are there: one that closes its gaps, and the parts of a fixed one.

A healing graph consists of *rings*, each with its own order of the workers. A worker's neighbours
are the nearest present ones on both sides, in every ring. So with two rings, a loss adds at most
two edges, and a join cuts two and adds four. With all its first workers and no others, the graph is
that of its family.
"""

import math
from collections.abc import Set
from functools import lru_cache

import numpy as np

from decent.topology.edges import as_pairs, components
from decent.topology.families import COMPLETE_UP_TO, best_chord, scattered
from decent.topology.graph import Topology

HEALING_FAMILIES = "ring", "circulant", "rings", "exponential"

Ring = list[list[int]]
"""cycles that have each worker once. Steps of 2 around an even number of workers make two"""


class HealingGraph:
    """The graph of a `family` that begins with so many `founders`, and has `n` worker numbers."""

    def __init__(self, family: str, founders: int, n: int) -> None:
        self.n = n
        self._directions: list[dict[int, int]] = []  # each gives the next worker
        for number, ring in enumerate(_first_rings(family, founders)):
            for worker in range(founders, n):
                cycle = ring[worker % len(ring)]
                cycle.insert(scattered(worker, number) % len(cycle), worker)
            forward = {cycle[k - 1]: worker for cycle in ring for k, worker in enumerate(cycle)}
            self._directions += [forward, {after: before for before, after in forward.items()}]
        self._complete_up_to = min(COMPLETE_UP_TO, len(self._directions) + 1)

    def neighbours(self, worker: int, absent: Set[int] = frozenset()) -> list[int]:
        """Return the neighbours that `worker` has, or would have, without the `absent` ones."""
        if self.n - len(absent) + (worker in absent) <= self._complete_up_to:
            return [each for each in range(self.n) if each != worker and each not in absent]
        found = set()
        for following in self._directions:
            peer = following[worker]
            while peer in absent and peer != worker:
                peer = following[peer]
            found.add(peer)
        return sorted(found - {worker})


healing_graph = lru_cache(maxsize=4)(HealingGraph)
"""All workers of a simulation share one."""


def _first_rings(family: str, n: int) -> list[Ring]:
    if family == "ring":
        steps = [1]
    elif family == "exponential":
        steps = [1 << k for k in range((n - 1).bit_length())]
    elif family == "circulant" and n > COMPLETE_UP_TO:
        steps = [1, best_chord(n)]
    else:
        return [[[*range(n)]], [sorted(range(n), key=scattered)]]
    return [_cycles(n, step) for step in steps]


def _cycles(n: int, step: int) -> Ring:
    count = math.gcd(n, step)
    return [[(first + k * step) % n for k in range(n // count)] for first in range(count)]


def first_of_each_group(topology: Topology, absent: Set[int]) -> list[int]:
    """Return the lowest worker of each connected group that remains without the `absent` ones."""
    if not absent:
        return [0]
    pairs = as_pairs(topology.edges)
    groups = components(topology.n, pairs[~np.isin(pairs, [*absent]).any(axis=1)])
    _, firsts = np.unique(groups, return_index=True)
    return sorted({*firsts.tolist()} - absent)
