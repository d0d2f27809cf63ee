"""CHOCO-SGD: gossip on public estimates, which are updated by compressed messages."""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from typing import ClassVar

import torch

from decent.simulation.rounds.encoding import top_k
from decent.simulation.rounds.problem import Problem, Round, check_option
from decent.topology.varying import static
from decent.worker.codes.codecs import Sign


@dataclass(frozen=True)
class Choco:
    """CHOCO-SGD. Q is the codec "sign" or the run's compressor, or else the largest `share`.

        x_i ← x_i − η g_i(x_i)
        q_i = Q(x_i − x̂_i),    x̂_i ← x̂_i + q_i,    s_i ← s_i + Σ_j W_ij q_j
        x_i ← x_i + γ (s_i − x̂_i)

    x̂_i is what the neighbours know of x_i, so s_i = Σ_j W_ij x̂_j. Gossip keeps the mean of the x_i,
    and converges to it linearly if `gamma` is small enough for the compression. Source: Koloskova,
    Stich & Jaggi, "Decentralized Stochastic Optimization and Gossip Algorithms with Compressed
    Communication" (ICML 2019), in its form that needs three vectors. There x̂ starts at 0; here it
    starts at the initial model if that is common.
    """

    share: float = 0.1
    gamma: float = 0.2  # γ

    name: ClassVar[str] = "choco"

    def __post_init__(self) -> None:
        check_option("share", self.share, 0 < self.share <= 1, "above 0 and at most 1")
        check_option("gamma", self.gamma, 0 < self.gamma <= 1, "above 0 and at most 1")

    def rounds(self, problem: Problem) -> Iterator[Round]:
        W = problem.matrix(static(problem.topology).weights(0))
        optimizer = problem.local()
        x = problem.start
        x_hat = s = x if problem.has_common_start else torch.zeros_like(x)
        for k in count():
            yield Round(x, k)
            x = x + problem.local_step(optimizer, x)
            if isinstance(problem.channel.codec, Sign):
                q, mixed = problem.send(W, x - x_hat)
            else:
                q = top_k(x - x_hat, self.share)
                mixed = W @ q
            x_hat = x_hat + q
            s = s + mixed
            x = x + self.gamma * (s - x_hat)
