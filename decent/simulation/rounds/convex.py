"""Round-based methods for convex f_i with known curvature, μ ≼ ∇²f_i ≼ L.

Their step sizes come from their theorems. Gradient tracking and ADOM+ take gradients ∇f_i. MSDA and
the continuized method take gradients of the conjugates, ∇f_i*: their variables y are dual, and the
workers' parameters are the primal points x_i = ∇f_i*(y_i).
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import count
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor

from decent.errors import ConfigError
from decent.simulation.rounds.channel import Matrix
from decent.simulation.rounds.problem import Floats, Problem, RandomEdges, Round, disjoint_batches


@dataclass(frozen=True)
class GradientTracking:
    """DIGing: each worker steps along an estimate q_i of the mean gradient.

        x ← W x − η q
        q ← W q + ∇F(x⁺) − ∇F(x)      q⁰ = ∇F(x⁰), so that mean_i q_i = mean_i ∇f_i(x_i), always

    In each round, two vectors go over each edge in use: x and q. The method converges linearly to
    the optimum itself at a constant `step` η. Source: Nedić, Olshevsky & Shi, "Achieving Geometric
    Convergence for Distributed Optimization over Time-Varying Graphs" (SIAM J. Optim. 2017),
    Algorithm 1.

    The steps that its theory allows fall with n, κ and the graph's gap. For quadratic f_i and one
    symmetric W it converges for all η < (1 + λ_min(W))²/(2L), whatever the graph: an eigenvalue z
    of the round with vector x, ‖x‖ = 1, solves z² − (2a − ηh) z + b − ηh = 0, where a = x*Wx,
    b = ‖Wx‖² and h = x*Hx ≤ L. The default step is half of that bound.
    """

    step: float | None = None

    name: ClassVar[str] = "tracking"

    def rounds(self, problem: Problem) -> Iterator[Round]:
        eta = self._default_step_size(problem) if self.step is None else self.step
        x = problem.start
        messages = 0.0
        yield Round(x, 0, 0)
        gradient = problem.gradient(x)
        q = gradient
        for k in count():
            x = problem.mix(k, x) - eta * q
            mixed = problem.mix(k, q)
            messages += 2 * problem.mixing.exchanges(k)
            yield Round(x, k + 1, messages)
            previous = gradient
            gradient = problem.gradient(x)
            q = mixed + gradient - previous

    def _default_step_size(self, problem: Problem) -> float:
        """Return the default step size, (1 + λ_min(W))²/(4L) for the mixing matrix W.

        Raises ConfigError unless W is symmetric and constant.
        """
        L = problem.constants(self.name, "set its step size, such as method.step=0.1")[1]
        W = problem.mixing.weights(0)
        next_W = problem.mixing.weights(1)
        if not (np.allclose(W, W.T) and np.allclose(W, next_W)):
            raise ConfigError(
                "gradient tracking has no default step if the mixing matrix W is not symmetric or "
                "changes from round to round",
                remedy="set method.step, 0.1/L to begin with",
            )
        return float((1 + np.linalg.eigvalsh(W)[0]) ** 2) / (4 * L)


@dataclass(frozen=True)
class ADOM:
    """ADOM+: accelerated descent on the primal, with accelerated gossip and error feedback.

    With W the gossip matrix, F(x) = Σ_i f_i(x_i) and g = ∇F(x_g) − ν x_g, one round is

        x_g = τ₁ x + (1 − τ₁) x_f      y_g = σ₁ y + (1 − σ₁) y_f      z_g = σ₁ z + (1 − σ₁) z_f
        x⁺ = x + ηα (x_g − x⁺) − η (g − y⁺)               x_f⁺ = x_g + τ₂ (x⁺ − x)
        y⁺ = y + θβ (g − y⁺) − θ ((y_g + z_g)/ν + x⁺)     y_f⁺ = y_g + σ₂ (y⁺ − y)
        z⁺ = z + γδ (z_g − z) − W u                       z_f⁺ = z_g − ζ W (y_g + z_g)
        m⁺ = u − W u                                      u = (γ/ν)(y_g + z_g) + m

    from x_f = x = x⁰ and zeros, with

        τ₂ = √(μ/L),  1/τ₁ = 1/τ₂ + ½,  σ₂ = τ₂/(16χ),  1/σ₁ = 1/σ₂ + ½,  ζ = ½,  ν = α = μ/2
        η = 1/(L τ₂),  β = 1/(2L),  δ = 1/(17L),  θ = ν/(4σ₂),  γ = ν/(14 σ₂ χ²)

    χ = λ_max/λ₂, with W = Laplacian/λ_max. With `multi_consensus`, W becomes 1 − (1 − W)^T and χ at
    most 2, at the price of T = ⌈χ ln 2⌉ successive exchanges over every edge; otherwise T = 1. A
    round takes 2T vectors over every edge, as W is applied to y_g + z_g and to u. ‖x − x*‖² falls
    at least as (1 − √(μ/L)/(32χ))^k. Source: Kovalev et al., "Lower Bounds and Optimal Algorithms
    for Smooth and Strongly Convex Decentralized Optimization Over Time-Varying Networks" (NeurIPS
    2021).
    """

    multi_consensus: bool = False

    name: ClassVar[str] = "adom"

    def rounds(self, problem: Problem) -> Iterator[Round]:
        mu, L = problem.constants(self.name)
        times_W, chi, T = self._gossip_matrix(problem)
        tau_2 = math.sqrt(mu / L)
        sigma_2 = tau_2 / (16 * chi)
        tau_1 = 1 / (1 / tau_2 + 0.5)
        sigma_1 = 1 / (1 / sigma_2 + 0.5)
        alpha = nu = mu / 2
        eta = 1 / (L * tau_2)
        beta = 1 / (2 * L)
        delta = 1 / (17 * L)
        zeta = 0.5
        theta = nu / (4 * sigma_2)
        gamma = nu / (14 * sigma_2 * chi**2)

        x = x_f = problem.start
        y = y_f = z = z_f = m = torch.zeros_like(x)
        yield Round(x, 0, 0)
        for k in count(1):
            x_g = torch.lerp(x_f, x, tau_1)
            y_g = torch.lerp(y_f, y, sigma_1)
            z_g = torch.lerp(z_f, z, sigma_1)
            both = y_g + z_g
            g = problem.gradient(x_g) - nu * x_g
            # x⁺ and y⁺ are in both equations: write x⁺ = free + a·y⁺ and substitute it for x⁺ in
            # the equation of y⁺.
            a = eta / (1 + eta * alpha)
            free = (x + eta * (alpha * x_g - g)) / (1 + eta * alpha)
            known = y + theta * (beta * g - both / nu - free)
            y_new = known / (1 + theta * beta + theta * a)
            x_new = free + a * y_new
            u = gamma / nu * both + m
            mixed = times_W(u)
            z = z + gamma * delta * (z_g - z) - mixed
            m = u - mixed
            z_f = z_g - zeta * times_W(both)
            x_f = x_g + tau_2 * (x_new - x)
            x = x_new
            y_f = y_g + sigma_2 * (y_new - y)
            y = y_new
            yield Round(x, k, k * 2 * T * len(problem.topology.edges))

    def _gossip_matrix(self, problem: Problem) -> tuple[Callable[[Tensor], Tensor], float, int]:
        """Return the product with W, its condition number, and its cost in exchanges per edge."""
        laplacian, gap = problem.gossip_matrix()
        if not self.multi_consensus:
            W = problem.matrix(laplacian)
            return lambda u: W @ u, 1 / gap, 1
        T = math.ceil(math.log(2) / gap)
        gossip = problem.matrix(torch.eye(problem.n).to(laplacian) - laplacian)
        return lambda u: u - gossip.power(T, u), min(2.0, 1 / gap), T


@dataclass(frozen=True)
class MSDA:
    """MSDA: Nesterov's accelerated descent on the dual, with K gossip exchanges for each step.

        θ_i = ∇f_i*(x_i)                  the primal points, which become equal
        y⁺  = x − η P_K(W) θ
        x⁺  = (1 + β) y⁺ − β y            y⁰ = x⁰ = 0

    P_K(W) is K exchanges over every edge, with the weights of Chebyshev's polynomial. With W the
    graph's Laplacian over its largest eigenvalue, γ its eigengap λ₂/λ_max, κ = L/μ, and
    c = ((1 − √γ)/(1 + √γ))^K:

        K = ⌊1/√γ⌋,   η = μ (1 + c²)/(1 + c)²,   β = (√κ' − 1)/(√κ' + 1),   √κ' = √κ (1 + c)/(1 − c)

    The dual's error falls as (1 − 1/√κ')^k, and √κ' ≤ 2√κ on any graph. The dual starts at 0, which
    puts every worker at the minimum of its own f_i: the first gradient leads there. Source: Scaman
    et al., "Optimal Algorithms for Smooth and Strongly Convex Distributed Optimization in Networks"
    (ICML 2017), Algorithm 2. P_K is computed by Chebyshev's semi-iteration, without 1/0 at γ = 1.
    """

    name: ClassVar[str] = "msda"

    def rounds(self, problem: Problem) -> Iterator[Round]:
        mu, L = problem.constants(self.name)
        dual_gradients = problem.dual_gradients(self.name)
        laplacian, gap = problem.gossip_matrix()
        matrix = problem.matrix(laplacian)
        K = math.floor(1 / math.sqrt(gap))
        c = ((1 - math.sqrt(gap)) / (1 + math.sqrt(gap))) ** K
        root = math.sqrt(L / mu) * (1 + c) / (1 - c)
        eta = mu * (1 + c**2) / (1 + c) ** 2
        beta = (root - 1) / (root + 1)
        yield Round(problem.start, 0, 0)
        x = y = torch.zeros_like(problem.start)
        for k in count():
            theta = dual_gradients(x, problem.workers)
            yield Round(theta, k + 1, k * K * len(problem.topology.edges))
            previous = y
            y = x - eta * chebyshev(matrix, gap, K, theta)
            x = (1 + beta) * y - beta * previous


def chebyshev(matrix: Matrix | Tensor, gap: float, K: int, points: Tensor) -> Tensor:
    """Apply K rounds of Chebyshev-accelerated gossip: P_K(W) X = (I − T_K(M/ρ)/T_K(1/ρ)) X.

    M = I − 2W/(1 + γ), and ρ = (1 − γ)/(1 + γ) is its largest |eigenvalue| apart from consensus.
    """
    rho = (1 - gap) / (1 + gap)
    omega = 2.0
    previous = points
    current = points - 2 / (1 + gap) * (matrix @ points)
    for _ in range(1, K):
        omega = 1 / (1 - rho**2 * omega / 4)
        contracted = current - 2 / (1 + gap) * (matrix @ current)
        previous, current = current, previous + omega * (contracted - previous)
    return points - current


@dataclass(frozen=True)
class Continuized:
    """Accelerated dual descent in continuous time, which updates one random edge at a time.

        drift       y' = η (z − y)           z' = η (y − z)
        event       d = ∇f_i*(y_i) − ∇f_j*(y_j)                 edge (i, j), at rate p_ij, Σ p = 1
                    y_i ← y_i − γ d          z_i ← z_i − γ̃ d      (opposite sign at j)

        η = ½ √(μ/(L χ₁χ₂)) per unit of time,   γ = μ/2,   γ̃ = ½ √(μ L χ₁/χ₂)

    with χ₁, χ₂ of the Laplacian weighted by p, from y = z = 0. A round is n events: 2 dual
    gradients per worker, and n exchanges. The n dual gradients that only show the primal points
    after a round are not part of the algorithm and are not counted. The dual's error falls as
    e^(−ηt) in expectation. With μ = L = 1 this is A²CiD²'s gossip. Source: Even et al., "A
    Continuized View on Nesterov Acceleration for Stochastic Gradient Descent and Randomized Gossip"
    (NeurIPS 2021), accelerated coordinate descent on the dual, in its appendix.

    The constants follow from its Lyapunov function, a (F* − min F*) + ½ b ‖z − z*‖² with
    b = a/(L χ₁): drift asks for γ̃ = η L χ₁, and an event with γ = μ/2 is a descent if
    a μ/2 ≥ 2 b χ₂ γ̃². The published implementation has an η √2 times larger than this allows.
    """

    seed: int = 0

    name: ClassVar[str] = "continuized"

    def rounds(self, problem: Problem) -> Iterator[Round]:
        mu, L = problem.constants(self.name)
        dual_gradients = problem.dual_gradients(self.name)
        yield Round(problem.start, 0, 0)
        if problem.n == 1:  # without exchanges, the first dual gradient is the answer
            answer = dual_gradients(torch.zeros_like(problem.start), problem.workers)
            yield from (Round(answer, k, 0) for k in count(1))
        edges = RandomEdges(problem.topology, self.seed)
        chi_1 = edges.topology.chi_1
        chi_2 = edges.topology.chi_2
        eta = 0.5 * math.sqrt(mu / (L * chi_1 * chi_2))
        gamma = mu / 2
        gamma_tilde = 0.5 * math.sqrt(mu * L * chi_1 / chi_2)
        y = torch.zeros_like(problem.start)
        z = torch.zeros_like(problem.start)
        now = 0.0
        updated = np.zeros(problem.n)  # for each worker, the time that its y and z are as of
        due = np.zeros(problem.n)  # and the time of its next event
        all_rows = torch.arange(len(y), device=y.device)
        uncounted = problem.objective.dual_gradients  # type: ignore[attr-defined]

        def drift(rows: Tensor, times: Floats) -> None:
            """Advance the dual variables in `rows` to their workers' `times` [n]."""
            workers = problem.workers[rows].numpy(force=True)
            elapsed = times[workers] - updated[workers]
            updated[workers] = times[workers]
            share = torch.as_tensor(-np.expm1(-2 * eta * elapsed) / 2).to(y)[:, None]
            moved = share * (z[rows] - y[rows])
            y[rows] += moved
            z[rows] -= moved

        for k in count(1):
            pairs = edges.draw(problem.n)
            times = now + np.cumsum(edges.gaps(problem.n))
            for batch in disjoint_batches(pairs):
                ends = problem.ends(pairs[batch])
                if not len(ends):  # these events are those of other processes
                    continue
                due[pairs[batch]] = times[batch, None]
                drift(ends, due)
                primal = dual_gradients(y[ends], problem.workers[ends])
                own, other = problem.swap(pairs[batch], primal)
                y[ends] -= gamma * (own - other)
                z[ends] -= gamma_tilde * (own - other)
            now = float(times[-1])
            drift(all_rows, np.full(problem.n, now))
            yield Round(uncounted(y, problem.workers), 2 * k, k * problem.n)
