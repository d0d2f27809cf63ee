"""Gossip in which only one worker of a pair changes its model: it moves halfway to the other's.

The code published with *A Single Merging Suffices* does this. The mean over all workers is then
unchanged only on average.

    x_i ← x_i − η g_i(x_i),    then with probability `rate`    x_i ← (x_i + x_j)/2
"""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from typing import ClassVar

import torch

from decent.schedule import stream
from decent.simulation.rounds.problem import Problem, Round


@dataclass(frozen=True)
class Pulls:
    """Gossip in which one worker pulls the other's model. A model that is sent in one direction
    counts as half an exchange."""

    rate: float = 0.04
    seed: int = 0

    name: ClassVar[str] = "pulls"

    def rounds(self, problem: Problem) -> Iterator[Round]:
        x = problem.start
        optimizer = problem.local()
        n = problem.n
        messages = 0.0
        random = stream(self.seed, "pulls")
        yield Round(x, 0, 0)
        for k in count(1):
            x = x + problem.local_step(optimizer, x)
            own = random.permutation(n)[: random.binomial(n, self.rate)]
            peers = (own + random.integers(1, n, len(own))) % n
            i, j = torch.as_tensor(own), torch.as_tensor(peers)
            x[i] = (x[i] + x[j]) / 2
            messages += len(own) / 2
            yield Round(x, k, messages)
