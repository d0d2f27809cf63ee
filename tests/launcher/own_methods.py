"""Round-based methods as users write them."""

from collections.abc import Iterator
from itertools import count, islice
from typing import Any

import torch

from decent.simulation.rounds import METHODS, Problem, Round, get, top_k

ROUNDS = 5
OPTIONS: dict[str, dict[str, Any]] = {
    **{name: {"period": 2} for name in ("gossip_pga", "local_sgd", "diloco", "noloco")},
    "adom": {"multi_consensus": True},
}
VARIANTS = [
    *((name, OPTIONS.get(name, {})) for name in METHODS),
    ("sgp", {"arcs": [[0, 1], [1, 2], [2, 3], [3, 0], [0, 2]]}),
]
ALL_ROUNDS = ROUNDS * len(VARIANTS) + 1


class AllInTurn:
    """Runs each built-in method for some rounds, and ends with the mean of all their points."""

    name = "all in turn"

    def rounds(self, problem: Problem) -> Iterator[Round]:
        steps = count()
        total = torch.zeros_like(problem.start)
        yield Round(problem.start, next(steps))
        for name, options in VARIANTS:
            for latest in islice(get(name, **options).rounds(problem), 1, ROUNDS + 1):
                total += latest.points
                yield Round(latest.points, next(steps))
        edges = [(0, 1), (2, 0), (1, 0)]  # several at one worker, and one twice
        ends = problem.ends(edges)
        _, received = problem.swap(edges, total[ends])
        yield Round(total.index_add(0, ends, received) / ALL_ROUNDS, next(steps))


class Sparse:
    name = "sparse"

    def rounds(self, problem: Problem) -> Iterator[Round]:
        x = problem.start
        for k in count():
            yield Round(x, k)
            x = x - 0.05 * problem.mix(k, top_k(problem.gradient(x), 0.1))


class ReadsAllRows:
    """Takes a mean over the rows of its process, but only after a while."""

    name = "reads all rows"

    def rounds(self, problem: Problem) -> Iterator[Round]:
        x = problem.start
        for k in count():
            yield Round(x, k)
            x = problem.mix(k, x - 0.05 * problem.gradient(x))
            if k % 100 == 99:
                x = x.mean(0).expand_as(x)


class OwnGraphs:
    """Uses another matrix at worker 0."""

    name = "own graphs"

    def rounds(self, problem: Problem) -> Iterator[Round]:
        W = torch.ones(problem.n, problem.n) / problem.n
        W[1, 2] *= int(problem.workers[0] > 0)
        for k in count():
            yield Round(problem.matrix(W) @ problem.start, k)
