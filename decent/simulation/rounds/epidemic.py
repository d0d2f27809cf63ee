"""Epidemic Learning: in each round, every worker pushes its model to others drawn at random."""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from typing import ClassVar

import numpy as np
from scipy import sparse

from decent.schedule import stream
from decent.simulation.rounds.problem import Problem, Round, check_option


@dataclass(frozen=True)
class Epidemic:
    """Epidemic Learning: each worker sends to `peers` others, and averages what it receives.

        x_i ← x_i − η g_i(x_i)
        x_i ← (x_i + Σ_{j ∈ S_i} x_j)/(1 + |S_i|)        S_i: the workers that have drawn i

    The mean of the x_i is kept only in expectation. Their disagreement falls by a factor of about
    `peers` in each round, for any n. Source: de Vos et al., "Epidemic Learning: Boosting
    Decentralized Learning with Randomized Communication" (NeurIPS 2023), EL-Local.
    """

    peers: int | None = None  # by default ⌈log₂ n⌉, as in the paper
    seed: int | None = None  # by default the run's

    name: ClassVar[str] = "epidemic"

    def __post_init__(self) -> None:
        if self.peers is not None:
            is_count = isinstance(self.peers, int) and self.peers >= 1
            check_option("peers", self.peers, is_count, "a whole number, at least 1")

    def rounds(self, problem: Problem) -> Iterator[Round]:
        optimizer = problem.local()
        random = stream(problem.seed if self.seed is None else self.seed, "epidemic")
        x = problem.start
        for k in count():
            yield Round(x, k)
            W = problem.matrix(self._draw_weights(problem.n, random))
            x = W @ (x + problem.local_step(optimizer, x))

    def _draw_weights(self, n: int, random: np.random.Generator) -> sparse.coo_array:
        """Draw the targets of all workers, and return the weights with which these average."""
        peers = min(self.peers or (n - 1).bit_length(), n - 1)
        hops = [[0, *(1 + random.choice(n - 1, peers, replace=False))] for _ in range(n)]
        senders = np.repeat(np.arange(n), 1 + peers)
        receivers = (senders + np.ravel(hops)) % n
        weights = 1 / np.bincount(receivers)[receivers]
        return sparse.coo_array((weights, (receivers, senders)), shape=(n, n))
