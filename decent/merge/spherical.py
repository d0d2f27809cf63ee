"""Merge models by spherical interpolation (SLERP), which does not shrink their norm."""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from decent.errors import ModelError
from decent.merge.joint import Affine, Relations, Vector


@dataclass(frozen=True)
class Slerp(Affine):
    """Merges models by spherical linear interpolation (SLERP).

    For two models with the angle Ω between them it is

        x = sin(w_1·Ω)/sin Ω · x_1 + sin(w_2·Ω)/sin Ω · x_2

    (Shoemake, SIGGRAPH 1985). For more models it is the point u on the sphere with
    Σ w_i·log_u(x_i/‖x_i‖) = 0, times the mean length (Buss & Fillmore, ACM Trans. Graphics 2001).
    For two models of equal length, both are the same.
    """

    name: ClassVar[str] = "slerp"

    def shares(self, weights: Vector, relations: Relations) -> Vector:
        products = relations.products
        lengths = np.sqrt(products.diagonal())
        if not lengths.all():
            raise ModelError("merge 'slerp' cannot merge a model whose values are all 0")
        if len(weights) == 2:
            cosine = float(products[0, 1] / lengths.prod())
            angle = float(np.arccos(np.clip(cosine, -1, 1)))
            if np.sin(angle) < 1e-9:
                return weights
            return np.asarray(np.sin(weights * angle) / np.sin(angle))
        shares = weights / lengths
        for _ in range(100):
            shares = shares / np.sqrt(shares @ products @ shares)
            angles = np.arccos(np.clip(products @ shares / lengths, -1, 1))
            pulls = weights * np.where(angles > 1e-9, angles / np.sin(angles + 1e-300), 1.0)
            step = pulls / lengths - (pulls * np.cos(angles)).sum() * shares
            length = np.sqrt(max(0.0, float(step @ products @ step)))
            if length < 1e-12:
                break
            shares = np.cos(length) * shares + np.sin(length) / length * step
        return np.asarray(shares * (weights @ lengths))
