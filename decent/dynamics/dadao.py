"""DADAO: decoupled accelerated decentralized asynchronous optimization, for Σ_i f_i of convex f_i.

Each f_i is μ-strongly convex and L-smooth; ν = μ/2. The six slots are in the order of the
equations.

    drift       x' = η (x̃ − x)                 x̃' = η̃ (x − x̃)
                y' = α (ỹ − y)                 ỹ' = −θ (y + z + ν x̃)
                z' = α (z̃ − z)                 z̃' = α̃ (z − z̃)
    gradient    g = ∇f_i(x) − ν x − ỹ          at rate 1 per worker
                x ← x − γ g     x̃ ← x̃ − γ̃ g    ỹ ← ỹ + (δ + δ̃) g
    exchange    d = (y_i + z_i) − (y_j + z_j)  at the rate of the edge
                z ← z − β d     z̃ ← z̃ − β̃ d    (opposite sign at j)

Gradients and exchanges change different slots and commute; drift couples them. When all workers
have drifted to the same time, Σ_i z_i = Σ_i z̃_i = 0. At rest x_i = x*, y_i = ∇f_i(x*) − ν x* and
z_i = ȳ − y_i, and the slots with a tilde have the same values. The constants of drift, η, η̃, α, α̃
and θ, are per unit of time.

Source of "published": Nabli & Oyallon, "DADAO" (ICML 2023), eq. 3 and Algorithm 2, with A from
eq. 90. "general" is Lemma 12 of JMLR 26(207), 2025, with two changes: α = δ, which its proof needs
(half of that is printed), and max(χ₁χ₂, ½) in place of χ₁χ₂, because the printed form fails with
more exchanges than the proof assumes. At χ₁χ₂ = ½ both agree, and E|x − x*|² decreases at least as
fast as e^(−t·√(μ/L)/(8√2)).
"""

import math
from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np

from decent.dynamics.system import State, System, check_chi, check_positive
from decent.errors import DynamicsError


@dataclass(frozen=True)
class Dadao:
    """DADAO: accelerated gossip for convex problems, with the state vectors x, x̃, y, ỹ, z and z̃.

    With the "general" parameters, training becomes slower in proportion to √(χ₁χ₂) if exchanges are
    rare. "published" needs χ₁χ₂ ≤ ½, and diverges above it, on some graphs slightly above it.
    """

    mu: float | None = None  # μ, strong convexity of every f_i; None: the task knows it
    L: float | None = None  # smoothness of every f_i
    parameters: Literal["general", "published"] = "general"
    safety: float = 1.0  # computed for rates that are lower by this factor, for long delays

    name: ClassVar[str] = "dadao"

    @property
    def needs_curvature(self) -> bool:
        """Whether the task has to supply the strong convexity μ or the smoothness L."""
        return self.mu is None or self.L is None

    def __post_init__(self) -> None:
        check_positive("safety", self.safety)
        for name in ("mu", "L"):
            if getattr(self, name) is not None:
                check_positive(name, getattr(self, name))
        if self.mu is not None and self.L is not None and self.mu > self.L:
            raise DynamicsError(f"mu must not be above L, but mu = {self.mu!r} and L = {self.L!r}")
        if self.parameters not in ("general", "published"):
            message = f"parameters must be 'general' or 'published', not {self.parameters!r}"
            raise DynamicsError(message)

    def system(self, chi_1: float, chi_2: float) -> System:
        check_chi(chi_1, chi_2)
        if self.mu is None or self.L is None:
            message = "dadao needs the curvature of the loss: strong convexity mu, smoothness L"
            remedy = "set dynamics.mu and dynamics.L; the tasks ridge and logistic know theirs"
            raise DynamicsError(message, remedy=remedy)
        chi_1 = self.safety * chi_1
        chi_2 = self.safety * chi_2
        nu = self.mu / 2
        L = self.L
        slack = self._rate_shortfall(chi_1 * chi_2)
        slow = math.sqrt(nu / (slack * L))
        fast = math.sqrt(L / (slack * nu))
        eta = alpha_tilde = slow / 8
        alpha = delta = slow / 4
        theta = fast / 2
        eta_tilde = math.sqrt(nu / L) / 8
        beta, beta_tilde = 0.5, 2 * chi_1 * fast
        gamma, gamma_tilde = 1 / (4 * L), 1 / (4 * math.sqrt(slack * nu * L))
        flow = [
            [-eta, eta, 0, 0, 0, 0],
            [eta_tilde, -eta_tilde, 0, 0, 0, 0],
            [0, 0, -alpha, alpha, 0, 0],
            [0, -theta * nu, -theta, 0, -theta, 0],
            [0, 0, 0, 0, -alpha, alpha],
            [0, 0, 0, 0, alpha_tilde, -alpha_tilde],
        ]
        return System(
            slots=("x", "x̃", "y", "ỹ", "z", "z̃"),
            flow=np.array(flow),
            probe=np.array([1.0, 0, 0, 0, 0, 0]),
            residual=np.array([-nu, 0, 0, -1, 0, 0]),
            kick=np.array([-gamma, -gamma_tilde, 0, delta + 1, 0, 0]),
            message=np.array([0, 0, 1.0, 0, 1, 0]),
            mix=np.array([0, 0, 0, 0, beta, beta_tilde]),
        )

    def initial(self, x: State) -> State:
        state = np.zeros((6, *x.shape), x.dtype)
        state[:2] = x
        return state

    def _rate_shortfall(self, product: float) -> float:
        """Return the correction 2·max(χ₁χ₂, ½) for exchanges rarer than DADAO assumes."""
        if self.parameters == "general":
            return max(2 * product, 1.0)
        if product > 0.5 * (1 + 1e-9):
            factor = math.sqrt(2 * product)
            message = f"parameters = 'published' needs χ₁χ₂ ≤ ½, but χ₁χ₂ = {product:.6g}"
            remedy = f"use parameters = 'general', or raise all rates by the factor {factor:.3g}"
            raise DynamicsError(message, remedy=remedy)
        return 1.0
