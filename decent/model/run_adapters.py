"""Merge the workers' LoRA adapters by averaging the products B·A, not the separate factors.

When models are merged, the factors of their adapters have been averaged like all other parameters.
The product of these means is not the mean of the products (see `low_rank`). The two are close if
the workers have exchanged often, and far apart if each has trained alone.

The mean of the products M = Σ w_i·B_i·A_i / Σ w_i is a large matrix that no worker computes. Its
best approximation of the same rank r follows from small matrices, which are means over all workers:
M·V for 2r columns V, and Mᵀ·U for an orthonormal basis U of M·V. Half of V are the mean factors,
and half are random (the randomized range finder of Halko, Martinsson & Tropp, SIAM Review 2011).
Together with the result, each worker sends three to four times as much as for the mean factors.

Adapters that are not one product, such as those of experts, keep the means of their parameters.
"""

import math
from collections.abc import Callable, Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from decent.model.low_rank import LowRankUpdate, cut_to_rank, factor_pairs
from decent.model.vector import Layout, Vector
from decent.schedule import stream

Mean = Callable[[Sequence[NDArray[np.float64]]], NDArray[np.float64]]
"""takes the vectors of the workers in this process to the weighted mean over all workers"""

NEGLIGIBLE = 0.01
"""separately averaged factors are kept if their relative error is at most this"""


def has_adapters(layout: Layout) -> bool:
    """Tell whether a model with these parameters has low-rank adapters."""
    return bool(_factor_names(layout))


def _factor_names(layout: Layout) -> dict[str, str]:
    """Return the names of the factors A and B of each change B·A.

    If a layer computes x·A·B and not B·A·x, the change is A·B, and they are exchanged.
    """
    shapes = dict(zip(layout.names, layout.shapes, strict=True))
    found = {}
    for a, b in factor_pairs([k for k in layout.names if k not in layout.no_product]).items():
        rows, *columns = shapes[a]
        if columns and shapes[b][0] == columns[0] < rows:
            found[b] = a
        elif len(shapes[b]) > 1 and shapes[b][1] == rows:
            found[a] = b
    return found


def merge_adapters(
    layout: Layout, merged: Vector, own: Sequence[Vector], mean: Mean
) -> tuple[Vector, float | None]:
    """Correct the LoRA factors in `merged`, so that B·A approximates the workers' mean B·A.

    `merged` is the mean vector, and `own` has those of the workers in this process before the
    merge. Also returns how far the mean factors are off, relative to the mean changes, or None
    without adapters. All workers call this, and get the same vector.
    """
    if not has_adapters(layout):
        return merged, None
    changes = _AdapterAverager(
        _read_low_rank(layout, merged), [_read_low_rank(layout, vector) for vector in own], mean
    )
    off = changes.error_of_mean_factors()
    if off <= NEGLIGIBLE:
        return merged, off
    corrected = merged.copy()
    _write_low_rank(layout, corrected, changes.means())
    return corrected, off


def _read_low_rank(layout: Layout, vector: Vector) -> dict[str, LowRankUpdate]:
    """Return the low-rank changes in a vector of parameters, by the name of their factor A."""
    flats = dict(zip(layout.names, layout.flat_views(vector), strict=True))
    shapes = dict(zip(layout.names, layout.shapes, strict=True))

    def factor_as_matrix(name: str) -> Tensor:  # the factors of convolutions have more dimensions
        return torch.from_numpy(flats[name].astype(np.float64)).view(shapes[name][0], -1)

    return {
        a: LowRankUpdate(factor_as_matrix(b), factor_as_matrix(a))
        for a, b in _factor_names(layout).items()
    }


def _write_low_rank(layout: Layout, vector: Vector, changes: dict[str, LowRankUpdate]) -> None:
    flats = dict(zip(layout.names, layout.flat_views(vector), strict=True))
    for a, b in _factor_names(layout).items():
        flats[b][:] = changes[a].b.reshape(-1).numpy()
        flats[a][:] = changes[a].a.reshape(-1).numpy()


class _AdapterAverager:
    """Averages LoRA updates across workers, from the `merged` factors and each worker's `own`."""

    def __init__(
        self, merged: dict[str, LowRankUpdate], own: Sequence[dict[str, LowRankUpdate]], mean: Mean
    ) -> None:
        self._merged = merged
        self._own = own
        self._mean = mean

    def error_of_mean_factors(self) -> float:
        """Estimate the relative error of mean(B)·mean(A) as an approximation of mean(B·A).

        Both are multiplied by the same random signs. On average this does not change the ratio of
        their squared norms, and all layers together are one estimate.
        """
        random = stream(0, "adapters")
        signs = {
            name: torch.from_numpy(random.choice([-1.0, 1.0], (change.a.shape[1], 1)))
            for name, change in self._merged.items()
        }
        expected = self._multiply_layers(signs)
        wrong = 0.0
        total = 0.0
        for name, change in self._merged.items():
            wrong += float((change.b @ (change.a @ signs[name]) - expected[name]).square().sum())
            total += float(expected[name].square().sum())
        return math.sqrt(wrong / total) if total else 0.0

    def means(self) -> dict[str, LowRankUpdate]:
        """Return each layer's mean B·A over the workers, truncated to the adapter's rank."""
        random = stream(0, "columns")
        columns = {}
        for name, change in self._merged.items():
            further = torch.from_numpy(random.standard_normal(change.a.shape[::-1]))
            columns[name] = torch.cat(
                [_orthonormal_basis(change.a.T), _orthonormal_basis(further)], 1
            )
        basis = {
            name: _orthonormal_basis(each) for name, each in self._multiply_layers(columns).items()
        }
        products = self._multiply_layers_transposed(basis)
        own = {
            name: _with_fixed_signs(
                cut_to_rank(LowRankUpdate(basis[name], products[name].T), len(change.a))
            )
            for name, change in self._merged.items()
        }
        # another processor may round differently, but all workers have to end with equal factors
        count = len(self._own)
        b = self._average_over_workers([{name: each.b for name, each in own.items()}] * count)
        a = self._average_over_workers([{name: each.a for name, each in own.items()}] * count)
        return {name: LowRankUpdate(b[name], a[name]) for name in own}

    def _multiply_layers(self, right: dict[str, Tensor]) -> dict[str, Tensor]:
        """Return M·`right` for each layer, where M is the mean of B·A over all workers."""
        return self._average_over_workers(
            [
                {name: own.b @ (own.a @ right[name]) for name, own in changes.items()}
                for changes in self._own
            ]
        )

    def _multiply_layers_transposed(self, left: dict[str, Tensor]) -> dict[str, Tensor]:
        """Return Mᵀ·`left` for each layer, where M is the mean of B·A over all workers."""
        return self._average_over_workers(
            [
                {name: own.a.T @ (own.b.T @ left[name]) for name, own in changes.items()}
                for changes in self._own
            ]
        )

    def _average_over_workers(self, own: Sequence[dict[str, Tensor]]) -> dict[str, Tensor]:
        """Return the mean of these matrices over all workers."""
        vectors = [
            torch.cat([matrix.reshape(-1) for matrix in each.values()]).numpy() for each in own
        ]
        flat = torch.from_numpy(self._mean(vectors).astype(np.float64))
        split = torch.split(flat, [matrix.numel() for matrix in own[0].values()])
        matrices = zip(own[0].items(), split, strict=True)
        return {name: values.view(matrix.shape) for (name, matrix), values in matrices}


def _orthonormal_basis(matrix: Tensor) -> Tensor:
    basis: Tensor = torch.linalg.qr(matrix)[0]
    return basis


def _with_fixed_signs(change: LowRankUpdate) -> LowRankUpdate:
    """Flip signs in both LoRA factors so that each column of B has a positive sum.

    Singular vectors are unique except for their signs.
    """
    signs = torch.where(change.b.sum(0) < 0, -1.0, 1.0)
    return LowRankUpdate(change.b * signs, change.a * signs[:, None])
