"""Round-based methods in which every worker takes local steps, and then the workers synchronise.

g_i is a stochastic gradient of f_i. η g_i stands for the step that the problem's optimizer makes of
it; the optimizer's state, such as momentum, stays with its worker.

Local SGD and DiLoCo also exist as a schedule and a dynamics: the schedule `everyone` with the
dynamics `gossip` or `diloco`. Both forms give the same models if all workers are equally fast. The
forms here are kept because they need nothing but a `Problem`. The others in this file have no such
equivalent: they mix with a matrix W, or draw pairs from all workers, once all have taken a step.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from typing import ClassVar

import numpy as np
import torch

from decent.errors import ConfigError
from decent.learning.local_optimizer import SGD
from decent.schedule import stream
from decent.simulation.rounds.channel import Ints
from decent.simulation.rounds.problem import Problem, RandomEdges, Round, disjoint_batches


@dataclass(frozen=True)
class AllReduce:
    """Synchronous data-parallel SGD: all workers share one model; n − 1 exchanges in each round.

        x ← x − η mean_i g_i(x)

    The optimizer gets the mean gradient, so there is one momentum for all workers. As in PyTorch's
    DistributedDataParallel, every worker's gradient has the same weight.
    """

    name: ClassVar[str] = "all_reduce"

    def rounds(self, problem: Problem) -> Iterator[Round]:
        optimizer = problem.local()
        first_worker = problem.workers[:1]
        x = problem.mean_of_start(weighted=False)
        yield Round(x.expand_as(problem.start), 0, 0)
        for k in count(1):
            points = x.expand_as(problem.start)
            gradient = problem.mean(problem.gradient(points), weighted=False)
            x = x + optimizer.displacement(gradient, first_worker, x)
            yield Round(x.expand_as(problem.start), k, k * (problem.n - 1))


@dataclass(frozen=True)
class DPSGD:
    """Decentralised parallel SGD: in each round, workers take a step and average with neighbours.

    One vector goes each way over each edge in use.

        x_i ← Σ_j W_ij x_j − η g_i(x_i)        `adapt_first`: x_i ← Σ_j W_ij (x_j − η g_j(x_j))

    At a constant step size it converges to the fixed point of this map, which differs from the
    optimum if the f_i differ. Without an optimizer, η is half of the largest value that is stable
    for any f_i, (1 + λ_min(W))/L (Yuan, Ling & Yin, SIAM J. Optim. 2016), or 1/L with
    `adapt_first`. Source: Lian et al., "Can Decentralized Algorithms Outperform Centralized
    Algorithms?" (NeurIPS 2017), Algorithm 1.
    """

    adapt_first: bool = False

    name: ClassVar[str] = "dpsgd"

    def rounds(self, problem: Problem) -> Iterator[Round]:
        optimizer = problem.local(self._step_times_smoothness(problem))
        x = problem.start
        messages = 0.0
        yield Round(x, 0, 0)
        for k in count():
            step = problem.local_step(optimizer, x)
            x = problem.mix(k, x + step) if self.adapt_first else problem.mix(k, x).add_(step)
            messages += problem.mixing.exchanges(k)
            yield Round(x, k + 1, messages)

    def _step_times_smoothness(self, problem: Problem) -> float:
        """Return the default step size, in units of 1/L for an L-smooth objective."""
        if self.adapt_first or problem.optimizer is not None:
            return 1.0
        W = problem.mixing.weights(0)
        smallest = float(np.linalg.eigvalsh((W + W.T) / 2)[0])
        return (1 + smallest) / 2


@dataclass(frozen=True)
class RandomGossip:
    """Randomised gossip (AD-PSGD) in rounds: all workers step, then random pairs of neighbours mix.

        x_i ← x_i − η g_i(x_i)                 every worker
        x_i, x_j ← (x_i + x_j)/2               random edges (i, j), one after the other

    A round has `exchanges` edges per worker (on average, if `exchanges` times n is not an integer),
    drawn in proportion to their rates. One effect of asynchrony is left out: gradients taken at
    parameters that an exchange has changed in the meantime. Source: Lian et al., "Asynchronous
    Decentralized Parallel Stochastic Gradient Descent" (ICML 2018), Algorithm 1.
    """

    exchanges: float = 1.0
    seed: int = 0

    name: ClassVar[str] = "gossip"

    def __post_init__(self) -> None:
        if not 0 <= self.exchanges < math.inf:
            raise ConfigError(
                f"exchanges = {self.exchanges} is not a finite number of 0 or more",
                remedy="give the exchanges per worker and round",
            )

    def rounds(self, problem: Problem) -> Iterator[Round]:
        x = problem.start
        optimizer = problem.local()
        edges = RandomEdges(problem.topology, self.seed)
        messages = 0
        yield Round(x, 0, 0)
        for k in count(1):
            x = x + problem.local_step(optimizer, x)
            pairs = edges.draw(int(k * self.exchanges * problem.n) - messages)
            for batch in disjoint_batches(pairs):
                ends = problem.ends(pairs[batch])
                sent, received = problem.swap(pairs[batch], x[ends])
                x[ends] += (received - sent) / 2
            messages += len(pairs)
            yield Round(x, k, messages)


@dataclass(frozen=True)
class WithPeriod:
    """Base of the methods that synchronise in every `period`-th round, H."""

    period: int = 8

    def __post_init__(self) -> None:
        if self.period < 1:
            raise ConfigError(
                f"period = {self.period} is below 1",
                remedy="give the number of local steps between two synchronisations",
            )


@dataclass(frozen=True)
class GossipPGA(WithPeriod):
    """Gossip-PGA: gossip in every round, and in every H-th a mean over all workers instead.

        x_i ← x_i − η g_i(x_i)
        x_i ← mean_j x_j  in every H-th round,  Σ_j W_ij x_j  in the others

    The mean takes n − 1 exchanges, and workers have the same weights in it as in the final merge.
    H = 1 is all-reduce; H = ∞ is D-PSGD with `adapt_first`. Source: Chen et al., "Accelerating
    Gossip SGD with Periodic Global Averaging" (ICML 2021), Algorithm 1.
    """

    name: ClassVar[str] = "gossip_pga"
    gossips: ClassVar[bool] = True

    def rounds(self, problem: Problem) -> Iterator[Round]:
        x = problem.start
        optimizer = problem.local()
        messages = 0.0
        yield Round(x, 0, 0)
        for k in count():
            x = x + problem.local_step(optimizer, x)
            if (k + 1) % self.period == 0:
                x = problem.mean(x).expand_as(x)
                messages += problem.n - 1
            elif self.gossips:
                x = problem.mix(k, x)
                messages += problem.mixing.exchanges(k)
            yield Round(x, k + 1, messages)


@dataclass(frozen=True)
class LocalSGD(GossipPGA):
    """Local SGD, or federated averaging: Gossip-PGA without the gossip.

        x_i ← x_i − η g_i(x_i),    and in every H-th round    x_i ← Σ_j w_j x_j / Σ_j w_j

    w_j is the worker's weight in the final merge: 1 in Stich, "Local SGD Converges Fast and
    Communicates Little" (ICLR 2019), Algorithm 1; its number of samples in McMahan et al.,
    "Communication-Efficient Learning of Deep Networks from Decentralized Data" (AISTATS 2017),
    Algorithm 1.
    """

    name: ClassVar[str] = "local_sgd"
    gossips: ClassVar[bool] = False


@dataclass(frozen=True)
class DiLoCo(WithPeriod):
    """DiLoCo: H local steps, then one outer step with momentum along their mean; n − 1 exchanges.

        θ_i ← H steps of worker i's optimizer from θ
        Δ = θ − mean_i θ_i,   b ← μ b + Δ,   θ ← θ − ε (Δ + μ b)

    Workers have the same weights in the mean as in the final merge. The local optimizer is AdamW in
    the paper. Source: Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language
    Models" (2023), Algorithm 1; its outer step is torch.optim.SGD with Nesterov's momentum. ε = 1,
    μ = 0 is local SGD.
    """

    period: int = 500
    lr: float = 0.7  # ε, outer
    momentum: float = 0.9  # μ, outer

    name: ClassVar[str] = "diloco"

    def rounds(self, problem: Problem) -> Iterator[Round]:
        optimizer = problem.local()
        outer = SGD(self.lr, self.momentum, nesterov=True)
        first_row = problem.workers.new_zeros(1)
        center = problem.mean_of_start()  # θ, [1, d]
        x = center.expand_as(problem.start)
        outer.allocate(1, center)
        yield Round(x, 0, 0)
        for k in count(1):
            x = x + problem.local_step(optimizer, x)
            if k % self.period == 0:
                delta = center - problem.mean(x)
                center = center + outer.displacement(delta, first_row, center)
                x = center.expand_as(x)
            yield Round(x, k, k // self.period * (problem.n - 1))


@dataclass(frozen=True)
class NoLoCo(WithPeriod):
    """NoLoCo: DiLoCo without a mean over all workers; a random pair shares each outer step.

        θ_i ← H steps of worker i's optimizer from φ_i
        m_i ← μ m_i + ε mean_P(θ − φ) + γ (mean_P(φ) − φ_i)      mean_P over i and its partner
        φ_i ← φ_i + m_i,   θ_i ← φ_i

    ⌊n/2⌋ exchanges every H rounds: a worker only sends ε (θ − φ) + γ φ to its partner. So the mean
    over all workers has heavy-ball momentum, m̄ ← μ m̄ + ε (θ̄ − φ̄), and only γ keeps the workers
    together. For many workers without gradients, the mean square of their disagreement falls for
    γ < 1.49 at μ = 0.5, but only for γ < 0.37 at μ = 0.9. If n is odd, one worker has no partner.
    Source: Kolehmainen et al., "NoLoCo: No-all-reduce Low Communication Training Method for Large
    Models" (2025); its published code has γ = ε = 0.7, and μ = 0.5 and H = 50 in its runs.
    """

    period: int = 50
    lr: float = 0.7  # ε, outer
    momentum: float = 0.5  # μ, outer
    pull: float = 0.7  # γ
    seed: int = 0

    name: ClassVar[str] = "noloco"

    def rounds(self, problem: Problem) -> Iterator[Round]:
        optimizer = problem.local()
        theta = problem.start
        phi = problem.start
        m = torch.zeros_like(phi)
        yield Round(theta, 0, 0)
        for k in count(1):
            theta = theta + problem.local_step(optimizer, theta)
            if k % self.period == 0:
                sent = self.lr * (theta - phi) + self.pull * phi
                received = sent.clone()  # a worker without a partner is its own
                pairs = self._pairs(problem.n, k)
                ends = problem.ends(pairs)
                _, received[ends] = problem.swap(pairs, sent[ends])
                m = self.momentum * m + (sent + received) / 2 - self.pull * phi
                phi = phi + m
                theta = phi
            yield Round(theta, k, k // self.period * (problem.n // 2))

    def _pairs(self, n: int, k: int) -> Ints:
        """Return the partners after step k, [⌊n/2⌋, 2]."""
        order = stream(self.seed, "noloco", k).permutation(n)
        return order[: n - n % 2].reshape(2, -1).T
