"""Byzantine-robust merge operators, which tolerate a limited number of corrupt models.

If the workers' data differ, so do correct models, and operators that select some of them lose what
the others have learnt. `nearest` reduces this loss: it first replaces each model by the mean of the
n − f models that are nearest to it (Allouah et al., "Fixing by Mixing", AISTATS 2023).
"""

from abc import abstractmethod
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from decent.errors import ModelError
from decent.merge.joint import Affine, Joint, Matrix, Relations, Vector, check_equal_weights

ROUNDS = 64
CLOSE = 1e-6


@dataclass(frozen=True)
class Robust(Joint):
    """Base class of coordinate-wise merges that tolerate f `attackers` among n ≥ 2f + 1 models."""

    attackers: int = 1
    nearest: bool = False

    @property
    def related(self) -> bool:  # type: ignore[override]
        return self.nearest

    def combine(self, rows: Matrix, weights: Vector, relations: Relations | None) -> Vector:
        if not 0 <= 2 * self.attackers < len(rows):
            needed = f"merge {self.name!r} needs more than twice as many models as attackers"
            raise ModelError(f"{needed}, but has {len(rows)} models and {self.attackers} attackers")
        check_equal_weights(self, weights)
        if self.nearest and relations is not None:
            rows = neighbourhoods(relations, self.attackers) @ rows
        return self.rule(np.sort(rows, axis=0))

    @abstractmethod
    def rule(self, ordered: Matrix) -> Vector:
        """Reduce each sorted column of `ordered` [models, values] to its merged value."""


@dataclass(frozen=True)
class Median(Robust):
    """Coordinate-wise median (Yin et al., "Byzantine-Robust Distributed Learning", ICML 2018)."""

    attackers: int = 0  # only `nearest` uses it: a median tolerates the maximum number anyway

    name: ClassVar[str] = "median"

    def rule(self, ordered: Matrix) -> Vector:
        n = len(ordered)
        return np.asarray(ordered[(n - 1) // 2 : n // 2 + 1].mean(0))


@dataclass(frozen=True)
class Trimmed(Robust):
    """The coordinate-wise trimmed mean, without `attackers` values at each end.

    Source: Yin et al., ICML 2018.
    """

    name: ClassVar[str] = "trimmed"

    def rule(self, ordered: Matrix) -> Vector:
        return np.asarray(ordered[self.attackers : len(ordered) - self.attackers].mean(0))


@dataclass(frozen=True)
class GeometricMedian(Affine):
    """The point z with the smallest Σ w_i·‖x_i − z‖, by Weiszfeld's iteration, smoothed near a
    model (Pillutla et al., "Robust Aggregation for Federated Learning", IEEE TSP 2022)."""

    name: ClassVar[str] = "geometric_median"

    def shares(self, weights: Vector, relations: Relations) -> Vector:
        shares = weights
        smallest = CLOSE * float(np.median(relations.distances)) or 1.0
        for _ in range(ROUNDS):
            pulls = weights / np.maximum(smallest, relations.from_point(shares))
            shares = pulls / pulls.sum()
        return shares


@dataclass(frozen=True)
class Krum(Affine):
    """The mean of the `keep` models that are closest to their n − f − 2 nearest models, n ≥ 2f + 3
    (Blanchard et al., NeurIPS 2017; Multi-Krum if more than one is kept)."""

    attackers: int = 1
    keep: int = 1

    name: ClassVar[str] = "krum"

    def shares(self, weights: Vector, relations: Relations) -> Vector:
        check_equal_weights(self, weights)
        n = len(weights)
        f = self.attackers
        if not (f >= 0 and n >= 2 * f + 3):
            needed = "merge 'krum' needs at least 2·attackers + 3 models"
            raise ModelError(f"{needed}, but has {n} models and {f} attackers")
        if not 1 <= self.keep <= n - f:
            raise ModelError(f"merge 'krum' of {n} models can keep 1 … {n - f}, not {self.keep}")
        near = np.sort(relations.distances**2, axis=1)[:, 1 : n - f - 1]
        chosen = np.argsort(near.sum(1), kind="stable")[: self.keep]
        return np.asarray(np.bincount(chosen, minlength=n) / self.keep)


@dataclass(frozen=True)
class Clipped(Affine):
    """Centered clipping: z ← z + Σ w_i·(x_i − z)·min(1, τ/‖x_i − z‖) (Karimireddy, He & Jaggi,
    ICML 2021). z starts at the most central model, and τ is `radius`, or the median distance from z
    if that is 0."""

    radius: float = 0.0

    name: ClassVar[str] = "clipped"

    def shares(self, weights: Vector, relations: Relations) -> Vector:
        centre = np.median(relations.distances, axis=1).argmin()
        shares: Vector = np.eye(len(weights))[centre]
        for _ in range(ROUNDS):
            distances = relations.from_point(shares)
            radius = self.radius or float(np.median(distances))
            pulls = weights * np.minimum(1.0, radius / np.maximum(distances, 1e-300))
            shares = np.asarray(shares * (1 - pulls.sum()) + pulls)
        return shares


def neighbourhoods(relations: Relations, attackers: int) -> Matrix:
    """Return the matrix [n, n] that averages each model's n − `attackers` nearest models.

    The model itself is one of them.
    """
    distances = relations.distances
    n = len(distances)
    nearest = np.argsort(distances, axis=1, kind="stable")[:, : n - attackers]
    matrix = np.zeros((n, n))
    np.put_along_axis(matrix, nearest, 1 / (n - attackers), axis=1)
    return matrix
