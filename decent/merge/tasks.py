"""Merge operators on task vectors: the differences τ_i = x_i − x_0 from a common base model.

They are made for models that were fine-tuned from one base, each for another task. If the models
began with different weights, there is no x_0, and these operators cannot be used.
"""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from decent.errors import ModelError
from decent.merge.joint import Joint, Matrix, Relations, Vector
from decent.schedule import stream


@dataclass(frozen=True)
class TaskArithmetic(Joint):
    """Adds the mean of the task vectors τ_i (fine-tuned model minus base) to the base model x_0.

    The result is x_0 + `scale`·Σ w_i·τ_i (Ilharco et al., "Editing Models with Task Arithmetic",
    ICLR 2023). The sum of the weights is 1; for the paper's sum of n vectors, set scale = n.
    """

    scale: float = 1.0

    name: ClassVar[str] = "task_arithmetic"
    based = True

    def combine(self, rows: Matrix, weights: Vector, relations: Relations | None) -> Vector:
        merged: Vector = self.scale * (weights @ rows)
        return merged


@dataclass(frozen=True)
class Ties(Joint):
    """TIES merging: sparsifies each model's difference τ_i from the base, then votes on signs.

    Keeps the share `density` of each τ_i, its largest values. For each value it chooses the sign
    with more weight, and takes the mean of the models with this sign (Yadav et al., "TIES-Merging",
    NeurIPS 2023). The largest values are chosen in each tensor separately.
    """

    density: float = 0.2
    scale: float = 1.0

    name: ClassVar[str] = "ties"
    based = True

    def __post_init__(self) -> None:
        _check_density(self.density)

    def prepare(self, vector: Vector, replica: int, tensor: int) -> Vector:
        if not vector.size:
            return vector
        sizes = np.abs(vector)
        kept = max(1, round(self.density * vector.size))
        smallest = np.partition(sizes, vector.size - kept)[vector.size - kept]
        return np.where(sizes >= smallest, vector, 0.0)

    def combine(self, rows: Matrix, weights: Vector, relations: Relations | None) -> Vector:
        weighted = weights[:, None] * rows
        signs = np.sign(weighted.sum(0))
        agrees = (np.sign(rows) == signs) & (signs != 0)
        total = (weights[:, None] * agrees).sum(0)
        combined: Vector = self.scale * (weighted * agrees).sum(0) / np.where(total > 0, total, 1.0)
        return combined


@dataclass(frozen=True)
class Dare(TaskArithmetic):
    """DARE merging: randomly sparsifies each model's difference τ_i from the base, then averages.

    Task arithmetic after random dropout: a share of 1 − `density` of each τ_i is dropped, drawn
    from `seed`, and the rest is divided by `density` (Yu et al., "Language Models are Super Mario",
    ICML 2024).
    """

    density: float = 0.5
    seed: int = 0

    name: ClassVar[str] = "dare"

    def __post_init__(self) -> None:
        _check_density(self.density)

    def prepare(self, vector: Vector, replica: int, tensor: int) -> Vector:
        kept = stream(self.seed, "dare", replica, tensor).random(vector.size) < self.density
        return np.where(kept, vector / self.density, 0.0)


def _check_density(density: float) -> None:
    if not 0 < density <= 1:
        message = f"density must be above 0 and at most 1, not {density}"
        raise ModelError(message, remedy="try 0.2")
