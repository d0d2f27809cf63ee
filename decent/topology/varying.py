"""Topologies that change with time: the edges of the rounds k = 0, 1, 2, …

Each round has a mixing matrix W[n, n], float64 and doubly stochastic: worker i's vector becomes
Σ_j W_ij x_j. For undirected edges it has Metropolis–Hastings weights,

    W_ij = 1/(1 + max(deg_i, deg_j)) on edges,   W_ii = 1 − Σ_j W_ij,

which are ½ for a pair that has no other neighbours. The one-peer exponential graph is directed: in
round k worker i receives from i − 2^(k mod ⌈log₂ n⌉) with weight ½, so W = (I + P^(2^k))/2 for the
cyclic shift P. If n is a power of two, the product of log₂ n successive rounds is exactly 11ᵀ/n.

An exchange is one vector each way over an edge, so a vector one way is half an exchange. Rounds can
be requested in any order, and are the same each time.

Sources: Xiao, Boyd and Lall, "A scheme for robust distributed sensor fusion based on average
consensus", IPSN 2005 (weights); Ying, Yuan, Chen, Hu, Pan and Yin, "Exponential Graph is Provably
Efficient for Decentralized Deep Training", NeurIPS 2021.
"""

from collections.abc import Callable, Iterable

import numpy as np
from numpy.typing import NDArray

from decent.errors import TopologyError
from decent.topology.edges import (
    Edge,
    Pairs,
    as_edges,
    as_pairs,
    check_edges,
    square_matrix,
)
from decent.topology.graph import Topology

Matrix = NDArray[np.float64]
Edges = Iterable[Edge] | Pairs
FIRST_ROUNDS = 100
"""So many rounds of a user's graph are checked before a run, and counted in its summary."""


def metropolis(n: int, edges: Edges) -> Matrix:
    """Return the Metropolis–Hastings weights of `n` workers for undirected `edges`, [n, n].

    They are symmetric and doubly stochastic.
    """
    pairs = as_pairs(edges)
    i, j = pairs.T
    degrees = np.bincount(pairs.ravel(), minlength=n)
    weights = square_matrix(n)
    weights[i, j] = weights[j, i] = 1 / (1 + np.maximum(degrees[i], degrees[j]))
    weights[np.diag_indices(n)] = 1 - weights.sum(axis=1)
    return weights


class Varying:
    """A time-varying topology: each round may have different edges.

    `edges_of(k)` returns the edges of round k, in any order and direction, and the same ones at
    each call. They are checked when the round is requested.
    """

    def __init__(self, n: int, name: str, edges_of: Callable[[int], Edges]) -> None:
        if n < 1:
            raise TopologyError(f"{n} workers are too few for a topology", remedy="give 1 or more")
        self.n = n
        self.name = name
        self._edges_of = edges_of

    def edges(self, k: int) -> tuple[Edge, ...]:
        """Return the edges of round k, sorted, as (i, j) with i < j whatever their direction."""
        return as_edges(self._edges_of_round(k))

    def exchanges(self, k: int) -> float:
        """Return the number of exchanges in round k; one is a vector each way."""
        return float(len(self._edges_of_round(k)))

    def weights(self, k: int) -> Matrix:
        """Return the mixing matrix W of round k, doubly stochastic, [n, n]."""
        return metropolis(self.n, self._edges_of_round(k))

    def first_edges(self, steps: int) -> set[Edge]:
        """Return all edges in the first rounds of a run of `steps` steps.

        Raises TopologyError for a round that is invalid, or that workers would not agree on.
        """
        found: set[Edge] = set()
        for k in range(min(steps, FIRST_ROUNDS)):
            edges = self.edges(k)
            if edges != self.edges(k):
                raise TopologyError(
                    f"round {k} of the graph {self.name} has other edges at each call",
                    remedy="seed its random numbers with the round: numpy.random.default_rng(k)",
                )
            found.update(edges)
        return found

    def _edges_of_round(self, k: int) -> Pairs:
        """Return the edges of round k as sorted pairs; raises TopologyError if they are invalid."""
        if k < 0:
            raise TopologyError(f"round {k} is negative", remedy="count rounds from 0")
        with TopologyError.about(f"round {k}", remedy="give a function for all rounds 0, 1, 2, …"):
            given = self._edges_of(k)
        if isinstance(given, np.ndarray) and given.ndim == 2 and given.shape[1] != 2:
            message = f"round {k} is a matrix, and not a list of edges"
            raise TopologyError(message, remedy="give numpy.argwhere(numpy.triu(matrix, 1))")
        try:
            pairs = np.sort(as_pairs(given), axis=1)
            pairs = pairs[np.lexsort((pairs[:, 1], pairs[:, 0]))]
            check_edges(self.n, pairs)
        except TopologyError as error:
            raise TopologyError(
                f"round {k}: {error.message}", error.expected, error.remedy
            ) from None
        except (TypeError, ValueError) as error:
            raise TopologyError(
                f"round {k}: {given!r} is not a list of edges",
                remedy="give a list such as [(0, 1), (2, 3)]",
            ) from error
        return pairs


class Static(Varying):
    """A topology that has the same edges in every round."""


def static(topology: Topology) -> Varying:
    """Return a topology that has all edges of `topology` whose rate is not 0 in every round."""
    active = as_pairs(topology.edges)[np.asarray(topology.rates) > 0]
    return Static(topology.n, topology.family, lambda k: active)


def random_matching(n: int, seed: int = 0) -> Varying:
    """Return a topology that pairs all workers at random in each round.

    If `n` is odd, one worker has no partner.
    """
    if seed < 0:
        raise TopologyError(f"seed {seed} is negative", remedy="give a seed of 0 or more")

    def edges_of(k: int) -> Pairs:
        order = np.random.default_rng((seed, k)).permutation(n)
        return as_pairs(order[: n - n % 2])

    return Varying(n, "random_matching", edges_of)


def one_peer_exponential(n: int) -> Varying:
    """Return the one-peer exponential graph: each worker sends to one and receives from another."""
    return _OnePeerExponential(n)


class _OnePeerExponential(Varying):
    """In round k worker i receives from i − 2^(k mod ⌈log₂ n⌉)."""

    def __init__(self, n: int) -> None:
        super().__init__(n, "one_peer_exponential", self._undirected_edges)

    def _senders_of_round(self, k: int) -> Pairs:
        """Return the worker that each worker receives from in round k, [n]; itself if n = 1."""
        hop = 1 << (k % max(1, (self.n - 1).bit_length()))
        return (np.arange(self.n) - hop) % self.n

    def _undirected_edges(self, k: int) -> Pairs:
        """Return the pairs that communicate; if both send to each other, they are one pair."""
        pairs = np.sort(np.stack([self._senders_of_round(k), np.arange(self.n)], axis=1), axis=1)
        return np.unique(pairs[pairs[:, 0] < pairs[:, 1]], axis=0)

    def exchanges(self, k: int) -> float:
        return self.n / 2 if self.n > 1 else 0.0

    def weights(self, k: int) -> Matrix:
        weights = square_matrix(self.n)
        np.fill_diagonal(weights, 0.5)
        weights[np.arange(self.n), self._senders_of_round(k)] += 0.5
        return weights
