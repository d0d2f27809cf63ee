"""Merge operators that need all models at once, tensor by tensor.

A sum over the workers, as a tree computes it, cannot tell which model is an outlier, or which sign
most models have. A `Joint` operator gets a tensor of all n models as rows [n, m]. Many of them
return an affine combination Σ a_i·x_i whose coefficients follow from the distances between the
whole models. For these, `Relations` are summed over all tensors first: n × n numbers, for any size
of model.
"""

from abc import ABC, abstractmethod
from typing import Any, ClassVar

import numpy as np
from numpy.typing import NDArray

from decent.errors import ModelError

Vector = NDArray[np.float64]
Matrix = NDArray[np.float64]


class Relations:
    """The inner products and distances of n vectors.

    It stores the inner products of m, a median of each value, and of the deviations c_i = x_i − m.
    So small distances between large vectors are exact, even if a few of the vectors are outliers.
    """

    def __init__(self, n: int) -> None:
        self._gram = np.zeros((n + 1, n + 1))

    def add(self, rows: Matrix) -> None:
        """Accumulate the inner products of the next columns [n, m] of the n vectors."""
        middle = np.sort(rows, axis=0)[len(rows) // 2]
        parts = np.vstack([rows - middle, middle])
        self._gram += parts @ parts.T

    @property
    def deviations(self) -> Matrix:
        """The Gram matrix [n, n] of the vectors' deviations from their coordinate-wise median."""
        return np.asarray(self._gram[:-1, :-1])

    @property
    def products(self) -> Matrix:
        """The Gram matrix [n, n] of the vectors, ⟨x_i, x_j⟩."""
        across = self._gram[:-1, -1]
        middle = self._gram[-1, -1]
        return np.asarray(self.deviations + across + across[:, None] + middle)

    @property
    def distances(self) -> Matrix:
        """The pairwise distances [n, n] of the vectors, ‖x_i − x_j‖."""
        sizes = self.deviations.diagonal()
        return np.sqrt(np.maximum(0.0, sizes + sizes[:, None] - 2 * self.deviations))

    def from_point(self, shares: Vector) -> Vector:
        """Return each vector's distance [n] to their weighted mean; `shares` must sum to 1."""
        apart = np.eye(len(shares)) - shares
        squares = np.einsum("ij,jk,ik->i", apart, self.deviations, apart)
        return np.asarray(np.sqrt(np.maximum(0.0, squares)))


class Joint(ABC):
    """Base class of merge operators that need all models at once, such as the median.

    An operator with `related` needs the `Relations`. An operator with `based` uses the difference
    between each model and the weights from which all were trained.
    """

    name: ClassVar[str]
    related: ClassVar[bool] = False
    based: ClassVar[bool] = False

    def weight(self, samples: int) -> float:
        """Return the same weight for all workers."""
        return 1.0

    def prepare(self, vector: Vector, replica: int, tensor: int) -> Vector:
        """Preprocess one model's tensor before the merge, for example by sparsifying it.

        `replica` and `tensor` are their indices. Only operators with `based` change anything here.
        """
        return vector

    @abstractmethod
    def combine(self, rows: Matrix, weights: Vector, relations: Relations | None) -> Vector:
        """Merge `rows` [n, m], one for each model, into one vector [m]. `weights` sum to 1."""


class Affine(Joint):
    """A merge that is a linear combination of models, computed from their inner products."""

    related = True

    @abstractmethod
    def shares(self, weights: Vector, relations: Relations) -> Vector:
        """Return each model's coefficient [n] in the merged model."""

    def combine(self, rows: Matrix, weights: Vector, relations: Relations | None) -> Vector:
        assert relations is not None
        merged: Vector = self.shares(weights, relations) @ rows
        return merged


def check_equal_weights(joint: Joint, weights: Vector) -> None:
    """Raise ModelError for different weights, if the operator would ignore them."""
    if not np.allclose(weights, weights[0]):
        message = f"merge {joint.name!r} gives all models the same weight"
        remedy = "leave the weights out; only the weight 0 is possible, to leave out a model"
        raise ModelError(message, remedy=remedy)


def merge_vectors(
    joint: Joint, rows: Matrix, weights: Any = None, base: Vector | None = None
) -> Vector:
    """Merge n flat parameter vectors [n, d] with the operator `joint`.

    Raises ModelError if it needs a `base` and there is none.
    """
    rows = np.asarray(rows, np.float64)
    start = np.zeros(rows.shape[1])
    if joint.based:
        if base is None:
            message = f"merge {joint.name!r} needs the weights from which all models were trained"
            raise ModelError(message, remedy="pass them as base")
        start = base
    ready = np.stack([joint.prepare(row - start, i, 0) for i, row in enumerate(rows)])
    relations = None
    if joint.related:
        relations = Relations(len(rows))
        relations.add(ready)
    counted = np.ones(len(rows)) if weights is None else np.asarray(weights, np.float64)
    return start + joint.combine(ready, counted / counted.sum(), relations)
