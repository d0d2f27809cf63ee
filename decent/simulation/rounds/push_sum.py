"""Stochastic gradient push (SGP): gossip on directed graphs, corrected by push-sum."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import count, repeat
from typing import ClassVar

import numpy as np
import torch
from scipy import sparse
from scipy.sparse.csgraph import connected_components

from decent.errors import ConfigError
from decent.simulation.rounds.channel import Matrix
from decent.simulation.rounds.problem import Problem, Round


@dataclass(frozen=True)
class SGP:
    """Stochastic gradient push: a worker divides its x and a weight w among itself and its targets.

        x_i ← x_i − η g_i(z_i)
        x_i ← Σ_j P_ij x_j,    w_i ← Σ_j P_ij w_j,    z_i = x_i / w_i        w = 1 at the start

    P_ij = 1/(1 + the number of j's targets), so only the columns of P add up to 1, and no worker
    needs an answer. The z_i are the models: they approach the mean of the x_i on any strongly
    connected graph. That graph is the run's, or has the `arcs` [sender, receiver]. Source: Assran
    et al., "Stochastic Gradient Push for Distributed Deep Learning" (ICML 2019), Algorithm 1.
    """

    arcs: Sequence[Sequence[int]] = ()

    name: ClassVar[str] = "sgp"

    def rounds(self, problem: Problem) -> Iterator[Round]:
        optimizer = problem.local()
        x = problem.start
        w = torch.ones_like(x[:, :1])
        for k, P in enumerate(self._matrices(problem)):
            z = x / w
            yield Round(z, k)
            x = x + problem.local_step(optimizer, z)
            x, w = (P @ torch.cat([x, w], dim=1)).tensor_split([-1], dim=1)

    def _matrices(self, problem: Problem) -> Iterator[Matrix]:
        """Return the matrices P of all rounds."""
        if len(self.arcs):
            return repeat(_push_matrix(problem, self._checked_graph(problem.n)))
        if problem.is_static:
            return repeat(_push_matrix(problem, problem.mixing.weights(0)))
        return (_push_matrix(problem, problem.mixing.weights(k)) for k in count())

    def _checked_graph(self, n: int) -> sparse.coo_array:
        """Return `arcs` as a matrix with a 1 at [receiver, sender]."""
        try:
            senders, receivers = np.array(self.arcs).astype(np.int64, casting="safe").T
            graph = sparse.coo_array((np.ones(len(senders)), (receivers, senders)), shape=(n, n))
        except TypeError, ValueError:
            raise ConfigError(
                f"method.arcs is not a list of pairs of workers from 0 to {n - 1}",
                remedy="give [sender, receiver] for each, such as [[0, 1], [1, 2], [2, 0]]",
            ) from None
        parts, part_of = connected_components(graph, connection="strong")
        if parts > 1:
            other = int(np.flatnonzero(part_of != part_of[0])[0])
            raise ConfigError(
                f"method.arcs does not lead from worker 0 to worker {other} and back",
                remedy="add arcs, so that every worker reaches every other",
            )
        return graph


def _push_matrix(problem: Problem, graph: np.ndarray | sparse.coo_array) -> Matrix:
    """Return P for a `graph` that is not 0 at [receiver, sender]."""
    targets = (sparse.csr_array(graph) + sparse.eye_array(problem.n)) != 0
    return problem.matrix(targets / targets.sum(axis=0))
