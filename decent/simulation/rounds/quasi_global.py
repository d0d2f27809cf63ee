"""Quasi-global momentum: D-PSGD whose momentum follows the model, not the local gradients."""

import warnings
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from typing import ClassVar

import torch

from decent.errors import InputWarning
from decent.learning.local_optimizer import SGD, LocalOptimizer
from decent.simulation.rounds.problem import Problem, Round, check_option


@dataclass(frozen=True)
class QuasiGlobalMomentum:
    """QG-DSGDm: the momentum v averages how a worker's model has moved, gossip included.

        x_i⁺ = Σ_j W_ij (x_j − η g_j(x_j) + β v_j)
        v_i ← μ v_i + (1 − μ)(x_i⁺ − x_i)

    So on skewed data v points where all workers go, at no further communication. It replaces the
    momentum of SGD. Source: Lin et al., "Quasi-Global Momentum: Accelerating Decentralized
    Deep Learning on Heterogeneous Data" (ICML 2021), Algorithm 1, where v is −η m̂.
    """

    beta: float = 0.9  # β
    mu: float = 0.9  # μ

    name: ClassVar[str] = "qgm"

    def __post_init__(self) -> None:
        check_option("beta", self.beta, 0 <= self.beta < 1, "at least 0 and below 1")
        check_option("mu", self.mu, 0 <= self.mu < 1, "at least 0 and below 1")

    def rounds(self, problem: Problem) -> Iterator[Round]:
        optimizer = problem.local()
        _remove_momentum(optimizer)
        x = problem.start
        v = torch.zeros_like(x)
        for k in count():
            yield Round(x, k)
            mixed = problem.mix(k, x + problem.local_step(optimizer, x) + self.beta * v)
            v = self.mu * v + (1 - self.mu) * (mixed - x)
            x = mixed


def _remove_momentum(optimizer: LocalOptimizer) -> None:
    while hasattr(optimizer, "optimizer"):  # a wrapper, such as for a schedule of rates
        optimizer = optimizer.optimizer
    if not isinstance(optimizer, SGD):
        message = "qgm is defined for SGD, and adds its momentum to that of this optimizer"
        warnings.warn(f"{message}. Set optimizer.name=SGD", InputWarning, stacklevel=1)
    elif optimizer.momentum:
        message = f"qgm replaces the optimizer's momentum of {optimizer.momentum} by method.beta"
        warnings.warn(message, InputWarning, stacklevel=1)
        optimizer.momentum = 0.0
