"""Two methods of the published tables that decent does not include, written as a user would."""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count

import torch

from decent.simulation.rounds import Problem, Round, top_k


@dataclass(frozen=True)
class D2:
    """D² (Tang et al. 2018), with the matrix (I + W)/2, which is stable on any graph."""

    name = "d2"

    def rounds(self, problem: Problem) -> Iterator[Round]:
        optimizer = problem.local()
        x = problem.start
        correction = torch.zeros_like(x)
        for k in count():
            yield Round(x, k)
            stepped = x + problem.local_step(optimizer, x)
            corrected = stepped + correction
            x = (corrected + problem.mix(k, corrected)) / 2
            correction = x - stepped


@dataclass(frozen=True)
class MoTEF:
    """MoTEF (Islamov et al. 2024): CHOCO's gossip for the model x and for a tracked momentum v."""

    share: float = 0.01
    gamma: float = 0.2
    newest: float = 0.1  # λ, the weight of the newest step in the momentum

    name = "motef"

    def rounds(self, problem: Problem) -> Iterator[Round]:
        W = problem.matrix(problem.mixing.weights(0))
        optimizer = problem.local()
        x = x_hat = problem.mean_of_start().expand_as(problem.start)
        v = v_hat = momentum = pull_x = pull_v = torch.zeros_like(x)  # pulls: (W − I) x̂, (W − I) v̂
        for k in count():
            yield Round(x, k)
            change = self.newest * (problem.local_step(optimizer, x) - momentum)
            momentum = momentum + change
            v = v + self.gamma * pull_v + change
            x = x + self.gamma * pull_x + v
            q = torch.cat([top_k(x - x_hat, self.share), top_k(v - v_hat, self.share)], dim=1)
            q_x, q_v = q.chunk(2, dim=1)
            more_x, more_v = (W @ q - q).chunk(2, dim=1)
            x_hat, v_hat = x_hat + q_x, v_hat + q_v
            pull_x, pull_v = pull_x + more_x, pull_v + more_v
