"""Data whose flows are known in closed form, to test ensembles and samplers.

The data are a mixture of J components with weights w_j, each in a cluster and, if there are
labels, in a class. With p_j the density of x_t given component j, r_j ∝ w_j p_j(x_t), and
R_k = Σ_{j∈k} r_j the exact router,

    u_t(x)   = α' E[x₀|x] + σ' E[ε|x],    E[·|x] = Σ_j r_j E[·|x, j]
    u_t^k(x) = the same over the components of cluster k, with r_j / R_k

A Gaussian component N(m, Q Λ Qᵀ) has, with v = α²Λ + σ² and z = Qᵀ(x − α m),

    p_j = N(z; 0, v)    E[x₀|x, j] = m + α Q (Λ z / v)    E[ε|x, j] = σ Q (z / v)

and a single point (Λ = 0) has E[x₀|x, j] = m. For tests, u also follows from the score: u = (α'/α)
x + (α'σ²/α − σ'σ) ∇log p_t(x). Shapes are x [N, D] and t [N], and everything is in float64.
"""

import copy
import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from functools import partial
from typing import Self

import torch
from torch import Tensor

from decent.errors import ConfigError
from decent.experts.model.flow import LINEAR, Model, Path, broadcast_times, velocity
from decent.experts.model.strategy import LEAST

MIN_SIGMA = 1e-12  # of the noise around a point, for evaluations at t = 0


class Exact(ABC):
    """A mixture with clusters [J] (0 … K − 1), weights [J] and class labels [J], or None."""

    def __init__(
        self, weights: Tensor, clusters: Tensor, labels: Tensor | None, path: Path
    ) -> None:
        if not len(weights) == len(clusters) == (len(weights) if labels is None else len(labels)):
            raise ConfigError("each component needs a weight, a cluster and a label")
        self.log_weights = (weights / weights.sum()).double().log()
        self.clusters = clusters.long()
        self.labels = labels
        self.path = path
        self.count = int(clusters.max()) + 1

    @abstractmethod
    def log_densities(self, x: Tensor, t: Tensor) -> Tensor:
        """Return log p_j(x_t) [N, J]."""

    @abstractmethod
    def ends(self, x: Tensor, t: Tensor, shares: Tensor) -> tuple[Tensor, Tensor]:
        """Return Σ_j shares_j E[x₀|x, j] and Σ_j shares_j E[ε|x, j], for shares [N, J]."""

    @property
    def pi(self) -> list[float]:
        """The shares of the clusters."""
        weights = self.log_weights.exp()
        return torch.zeros(self.count).double().index_add(0, self.clusters, weights).tolist()

    @property
    def experts(self) -> list[Model]:
        """The velocity of each cluster."""
        return [self.expert(k) for k in range(self.count)]

    def expert(self, k: int, kind: str = "velocity") -> Model:
        """Return a perfect expert for cluster `k`. `kind` is "velocity", "noise", "data" or "v"."""
        return partial(self.predict, kind, cluster=k)

    def velocity(self, x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
        """Return the flow of all the data, [N, D]."""
        return self.predict("velocity", x, t, condition)

    def predict(
        self,
        kind: str,
        x: Tensor,
        t: Tensor,
        condition: Tensor | None = None,
        cluster: int | None = None,
    ) -> Tensor:
        """Return the prediction [N, D] for one cluster, or for all the data."""
        logits = self._joint(x, t, condition)
        if cluster is not None:
            logits = logits.masked_fill(self.clusters != cluster, -torch.inf)
        x0, noise = self.ends(x, t, torch.softmax(logits, -1))
        if kind == "v":
            alpha, sigma = (
                broadcast_times(self.path.alpha(t), x),
                broadcast_times(self.path.sigma(t), x),
            )
            return alpha * noise - sigma * x0
        known = {"data": x0, "noise": noise}
        return known[kind] if kind in known else velocity(self.path, x0, noise, t)

    def router(self, x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
        """Return the logits [N, K] of the exact router: log R_k up to a constant."""
        joint = self._joint(x, t, condition)
        parts = [joint[:, self.clusters == k].logsumexp(-1) for k in range(self.count)]
        return torch.stack(parts, -1)

    def log_density(self, x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
        """Return log p_t(x) [N], or with a condition log p_t(x, c)."""
        return self._joint(x, t, condition).logsumexp(-1)

    def only(self, clusters: Sequence[int]) -> Self:
        """Return the data of these clusters only, which keep their numbers."""
        own = torch.isin(self.clusters, torch.tensor(clusters))
        some = copy.copy(self)
        some.log_weights = self.log_weights.masked_fill(~own, -torch.inf)
        return some

    def velocity_from_score(self, x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
        """Return the velocity [N, D], computed from the derivative of log p_t."""
        x = x.detach().requires_grad_()
        (score,) = torch.autograd.grad(self.log_density(x, t, condition).sum(), x)
        alpha, sigma = self.path.alpha(t), self.path.sigma(t)
        rate = self.path.alpha_rate(t) / alpha
        factor = rate * sigma**2 - self.path.sigma_rate(t) * sigma
        return (broadcast_times(rate, x) * x + broadcast_times(factor, x) * score).detach()

    def _joint(self, x: Tensor, t: Tensor, condition: Tensor | None) -> Tensor:
        """Return log w_j p_j(x_t) [N, J]. Components of other classes have almost no weight."""
        joint = self.log_densities(x, t) + self.log_weights
        if condition is None or self.labels is None:
            return joint
        own = (condition[:, None] < 0) | (condition[:, None] == self.labels)
        return torch.where(own, joint, LEAST)


class GaussianMixture(Exact):
    """A mixture of Gaussians N(means [J, D], covariances [J, D, D])."""

    def __init__(
        self,
        weights: Tensor,
        means: Tensor,
        covariances: Tensor,
        clusters: Tensor,
        labels: Tensor | None = None,
        path: Path = LINEAR,
    ) -> None:
        super().__init__(weights, clusters, labels, path)
        self.means = means.double()
        self.variances, self.axes = torch.linalg.eigh(covariances.double())

    def log_densities(self, x: Tensor, t: Tensor) -> Tensor:
        z, v = self._project(x, t)
        return -0.5 * (z**2 / v + v.log() + math.log(2 * math.pi)).sum(-1)

    def ends(self, x: Tensor, t: Tensor, shares: Tensor) -> tuple[Tensor, Tensor]:
        z, v = self._project(x, t)
        alpha, sigma = (
            broadcast_times(self.path.alpha(t), z),
            broadcast_times(self.path.sigma(t), z),
        )
        x0 = self.means + alpha * self._rotate_back(self.variances * z / v)
        noise = sigma * self._rotate_back(z / v)
        return (shares[..., None] * x0).sum(1), (shares[..., None] * noise).sum(1)

    def sample(self, n: int, generator: torch.Generator) -> tuple[Tensor, Tensor]:
        """Return data [n, D], and the component [n] of each point."""
        components = torch.multinomial(self.log_weights.exp(), n, True, generator=generator)
        z = torch.randn(n, self.means.shape[1], generator=generator, dtype=torch.float64)
        rotated = torch.einsum(
            "nde,ne->nd", self.axes[components], self.variances[components].sqrt() * z
        )
        return self.means[components] + rotated, components

    def _project(self, x: Tensor, t: Tensor) -> tuple[Tensor, Tensor]:
        """Return z [N, J, D] and v [N, J, D]."""
        alpha, sigma = self.path.alpha(t)[:, None, None], self.path.sigma(t)[:, None, None]
        difference = x[:, None, :] - alpha * self.means
        return torch.einsum(
            "jde,njd->nje", self.axes, difference
        ), alpha**2 * self.variances + sigma**2

    def _rotate_back(self, z: Tensor) -> Tensor:
        """Return z in the original coordinates, Q z."""
        return torch.einsum("jde,nje->njd", self.axes, z)


class Empirical(Exact):
    """A data set as a mixture of point masses, one on each of x [J, *S], which are flattened."""

    def __init__(
        self, x: Tensor, clusters: Tensor, labels: Tensor | None = None, path: Path = LINEAR
    ) -> None:
        super().__init__(torch.ones(len(x)), clusters, labels, path)
        self.points = x.flatten(1).double()

    def log_densities(self, x: Tensor, t: Tensor) -> Tensor:
        alpha, sigma = self.path.alpha(t)[:, None], self._sigma(t)[:, None]
        squares = (x**2).sum(1, keepdim=True) + alpha**2 * (self.points**2).sum(1)
        distances = squares - 2 * alpha * (x @ self.points.T)
        return -0.5 * distances / sigma**2 - x.shape[1] * (sigma * math.sqrt(2 * math.pi)).log()

    def ends(self, x: Tensor, t: Tensor, shares: Tensor) -> tuple[Tensor, Tensor]:
        x0 = shares @ self.points
        return x0, (x - broadcast_times(self.path.alpha(t), x) * x0) / broadcast_times(
            self._sigma(t), x
        )

    def _sigma(self, t: Tensor) -> Tensor:
        return self.path.sigma(t).clamp(min=MIN_SIGMA)
