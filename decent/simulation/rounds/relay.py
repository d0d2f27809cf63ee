"""RelaySGD: models are relayed along a tree, so that each reaches every worker in full."""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from typing import ClassVar

import torch
from scipy.sparse.csgraph import breadth_first_order, shortest_path

from decent.simulation.rounds.problem import Problem, Round
from decent.topology import Topology
from decent.topology.varying import static


@dataclass(frozen=True)
class RelaySGD:
    """RelaySGD: a worker passes on the sum of its model and of what its other neighbours have sent.

        y_i = x_i − η g_i(x_i)
        m_{i→j} = y_i + Σ_{k ≠ j} m_{k→i}        c_{i→j} = 1 + Σ_{k ≠ j} c_{k→i}
        x_i ← (y_i + Σ_j m_{j→i})/(1 + Σ_j c_{j→i})

    The m and c on the right of the second line are those of the last round. So x_i is the mean of
    all workers' y, each as old as its way through the tree is long, and data that differ between
    the workers cause no bias. The delays shorten the steps, which a larger η makes up for. The tree
    is a shallow spanning tree of the topology. Source: Vogels et al., "RelaySum for Decentralized
    Deep Learning on Heterogeneous Data" (NeurIPS 2021), Algorithm 1.
    """

    name: ClassVar[str] = "relay"

    def rounds(self, problem: Problem) -> Iterator[Round]:
        optimizer = problem.local()
        tree = spanning_tree(problem.topology)
        ends = problem.ends(tree)
        x = problem.start
        ones = torch.ones_like(x[:, :1])
        received = x.new_zeros(len(ends), x.shape[1] + 1)  # m, and c in the last column
        for k in count():
            yield Round(x, k)
            y = torch.cat([x + problem.local_step(optimizer, x), ones], dim=1)
            _, received = problem.swap(tree, y.index_add(0, ends, received)[ends] - received)
            total = y.index_add(0, ends, received)
            x = total[:, :-1] / total[:, -1:]


def spanning_tree(topology: Topology) -> list[tuple[int, int]]:
    """Return the edges of the shortest paths from a central worker to all others."""
    graph = static(topology).weights(0)
    centre = shortest_path(graph, unweighted=True).max(axis=1).argmin()
    order, parents = breadth_first_order(graph, centre)
    return [(int(parents[child]), int(child)) for child in order[1:]]
