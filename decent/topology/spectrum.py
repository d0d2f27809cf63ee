"""χ₁ and χ₂: constants of a graph's spectrum that tell how fast gossip on it reaches consensus.

With Λ = Σ_edges rate_e (e_i − e_j)(e_i − e_j)ᵀ, the n × n Laplacian weighted by the exchanges per
unit of time (one unit is the expected duration of one local gradient step):

    χ₁ = 1/λ₂(Λ)                                     inverse of the rate of the slowest mode
    χ₂ = max over edges of ½ (e_i − e_j)ᵀ Λ⁺ (e_i − e_j)   half the largest effective resistance

Both are times. They scale as 1/c if all rates scale by c, and (n − 1)/Tr Λ ≤ χ₂ ≤ χ₁. A
disagreement decays in a time of order χ₁ with plain gossip, and √(χ₁χ₂) with accelerated gossip.

Small graphs, and graphs with many edges, use a dense matrix. Large graphs with few edges use sparse
matrices, and one of two methods. The choice depends on the ratio of λ_max to λ₂, estimated by
Lanczos' method:

- λ_max ≤ 200 λ₂, as in random regular graphs: λ₂ comes from Lanczos' method, and Λ⁺ is a Chebyshev
  polynomial of Λ, of the degree k at which its relative error, 1/T_k((λ_max + λ₂)/(λ_max − λ₂)), is
  10⁻⁷.
- otherwise, as in rings, grids and trees: such graphs can be cut into pieces with few edges between
  them, so an LU factorisation of Λ without its first worker stays sparse. It applies Λ⁺, exactly up
  to rounding, and λ₂ comes from Lanczos' method for Λ⁺.

λ₂ is accurate to 10⁻⁹ in both cases. For n = 10,000 with three neighbours each, λ₂ takes 0.3 s, and
χ₂ 20 s and 40 MB on one core; a torus of 10,000 takes 10 s. scipy is imported when it is needed.

Sources: Nabli and Oyallon, "DADAO: Decoupled Accelerated Decentralized Asynchronous Optimization",
ICML 2023; Saad, "Iterative Methods for Sparse Linear Systems", 2003, algorithm 12.1 (Chebyshev).
"""

import math
from collections.abc import Callable
from functools import lru_cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from decent.topology.edges import Edge, Pairs, as_pairs, connected, square_matrix

Vector = NDArray[np.float64]
Matrix = NDArray[np.float64]
Columns = Callable[[int, int], Matrix]
"""A function (first, last) that returns the columns first … last − 1 of a generalised inverse of Λ,
[n, last − first]."""

LARGEST_DENSE = 1000
"""Workers up to which a dense matrix is the fastest method."""
WELL_CONNECTED = 200.0
"""The largest λ_max/λ₂ for which Λ⁺ is computed as a polynomial."""
PRECISION = 1e-7
"""The relative error of the polynomial that approximates Λ⁺."""
BATCH = 32
"""Columns of Λ⁺ computed at a time."""


def laplacian(n: int, pairs: Pairs, rates: Vector) -> Matrix:
    """Return the graph's Laplacian Λ, weighted by the edge rates, [n, n]."""
    matrix = square_matrix(n)
    i, j = pairs.T
    matrix[i, j] = matrix[j, i] = -rates
    np.fill_diagonal(matrix, -matrix.sum(axis=1))
    return matrix


def spectral_gap(n: int, edges: tuple[Edge, ...], rates: tuple[float, ...]) -> float:
    """Return λ₂(Λ) per unit of time, the rate at which the slowest disagreement decays.

    Edges are sorted, with rates above 0. The result is 0 if the graph is disconnected up to
    rounding, and infinite for one worker.
    """
    if n == 1:
        return math.inf
    pairs = as_pairs(edges)
    weights = np.asarray(rates)
    if not _is_connected(n, pairs, weights):
        return 0.0
    if _is_dense(n, pairs):
        eigenvalues = np.linalg.eigvalsh(laplacian(n, pairs, weights))
        rounding = n * np.finfo(np.float64).eps * eigenvalues[-1]
        return float(eigenvalues[1]) if eigenvalues[1] > rounding else 0.0
    matrix = _sparse_laplacian(n, pairs, weights)
    bounds = _eigenvalue_bounds(matrix)
    if bounds is not None:
        return bounds[0]
    return 1.0 / _largest_eigenvalue(_pseudoinverse(matrix), n)


@lru_cache(maxsize=4)
def chi_2(n: int, edges: tuple[Edge, ...], rates: tuple[float, ...]) -> float:
    """Return χ₂, half the largest effective resistance of an edge; inf if not connected.

    Edges are sorted, with rates above 0. Results are cached, since a run builds its graph more than
    once.
    """
    return float(effective_resistances(n, as_pairs(edges), np.asarray(rates)).max(initial=0)) / 2


def effective_resistances(n: int, pairs: Pairs, rates: Vector) -> Vector:
    """Return each edge's effective resistance (e_i − e_j)ᵀ Λ⁺ (e_i − e_j), in units of time.

    Edges are sorted, with rates above 0. The results are infinite if the graph is disconnected up
    to rounding.
    """
    if n == 1:
        return np.zeros(0)
    if not _is_connected(n, pairs, rates):
        return np.full(len(pairs), math.inf)
    i, j = pairs.T
    if _is_dense(n, pairs):
        # Λ + s·11ᵀ/n is invertible. It differs from Λ only on the constant vector, to which
        # e_i − e_j is orthogonal. s is the mean eigenvalue of Λ, so that the inverse is as well
        # conditioned as Λ⁺.
        matrix = laplacian(n, pairs, rates)
        inverse = np.linalg.inv(matrix + np.trace(matrix) / n**2)
        return np.asarray(inverse[i, i] + inverse[j, j] - inverse[i, j] - inverse[j, i])
    sparse = _sparse_laplacian(n, pairs, rates)
    bounds = _eigenvalue_bounds(sparse)
    columns = _inverse_by_lu(sparse) if bounds is None else _inverse_by_chebyshev(sparse, *bounds)
    diagonal = np.empty(n)  # of the inverse
    at_edges = np.empty(len(pairs))  # its entries (i, j)
    for first in range(0, n, BATCH):
        last = min(first + BATCH, n)
        batch = columns(first, last)
        diagonal[first:last] = batch[np.arange(first, last), np.arange(last - first)]
        here = slice(*np.searchsorted(i, [first, last]))
        at_edges[here] = batch[j[here], i[here] - first]
    return np.asarray(diagonal[i] + diagonal[j] - 2 * at_edges)


def _is_dense(n: int, pairs: Pairs) -> bool:
    """Return whether n × n is small, or not much larger than the number of edges."""
    return n <= LARGEST_DENSE or len(pairs) > n**2 / 16


def _is_connected(n: int, pairs: Pairs, rates: Vector) -> bool:
    """Return whether the graph is connected without the edges whose rates are lost in rounding."""
    rounding = n * np.finfo(np.float64).eps * rates.max(initial=0.0)
    return connected(n, pairs[rates > rounding])


def _sparse_laplacian(n: int, pairs: Pairs, rates: Vector) -> Any:
    from scipy.sparse import coo_array

    workers = np.arange(n, dtype=np.int32)  # SuperLU needs indices of this type
    half = coo_array((rates, tuple(workers[pairs.T])), shape=(n, n))
    weights = (half + half.T).tocsr()
    degrees = coo_array((weights.sum(axis=1), (workers, workers)), shape=(n, n))
    return (degrees - weights).tocsr()


def _eigenvalue_bounds(matrix: Any) -> tuple[float, float] | None:
    """Return the Laplacian's eigenvalue λ₂ and a bound on λ_max; None if it is ill-conditioned."""
    from scipy.sparse.linalg import ArpackNoConvergence

    n = matrix.shape[0]
    shift = 2 * float(matrix.diagonal().max())  # at least λ_max
    try:
        high = 1.01 * _largest_eigenvalue(lambda x: matrix @ x, n, 1e-3, restarts=50)
        low = shift - _largest_eigenvalue(
            lambda x: shift * (x - x.mean()) - matrix @ x, n, 1e-12, restarts=50
        )
    except ArpackNoConvergence:
        return None
    return (low, high) if low * WELL_CONNECTED > high else None


def _largest_eigenvalue(
    apply: Callable[[Vector], Vector], n: int, tolerance: float = 1e-10, restarts: int = 1000
) -> float:
    """Return the largest eigenvalue of a symmetric operator, with this relative residual."""
    from scipy.sparse.linalg import LinearOperator, eigsh

    start = np.random.default_rng(0).standard_normal(n)
    operator = LinearOperator((n, n), matvec=apply, dtype=np.float64)
    eigenvalues = eigsh(
        operator,
        k=1,
        which="LA",
        return_eigenvectors=False,
        v0=start - start.mean(),
        ncv=min(n, 40),
        maxiter=restarts,
        tol=tolerance,
    )
    return float(eigenvalues[0])


def _inverse_by_chebyshev(matrix: Any, low: float, high: float) -> Columns:
    """Return a function that computes columns of the pseudoinverse Λ⁺ by Chebyshev iteration.

    All eigenvalues of Λ except 0 are between `low` and `high`.
    """
    n: int = matrix.shape[0]
    middle = (high + low) / 2
    half = (high - low) / 2
    steps = math.ceil(math.acosh(1 / PRECISION) / math.acosh(middle / half))

    def columns(first: int, last: int) -> Matrix:
        residual = np.eye(n, last - first, -first) - 1 / n
        solution = np.zeros_like(residual)
        change = residual / middle
        ratio = half / middle
        for _ in range(steps):
            solution += change
            residual -= matrix @ change
            next_ratio = 1 / (2 * middle / half - ratio)
            change *= next_ratio * ratio
            change += 2 * next_ratio / half * residual
            ratio = next_ratio
        return solution

    return columns


def _inverse_by_lu(matrix: Any) -> Columns:
    """Return a function that computes columns of the inverse Laplacian, grounded at worker 0."""
    solve = _laplacian_solver(matrix)
    return lambda first, last: solve(np.eye(matrix.shape[0], last - first, -first))


def _pseudoinverse(matrix: Any) -> Callable[[Vector], Vector]:
    """Return a function that multiplies a vector by the Laplacian's pseudoinverse Λ⁺."""
    solve = _laplacian_solver(matrix)

    def apply(x: Vector) -> Vector:
        y = solve(x - x.mean())
        return np.asarray(y - y.mean())

    return apply


def _laplacian_solver(matrix: Any) -> Callable[[Matrix], Matrix]:
    """Return a function b → y that solves the Laplacian system Λy = b, grounded at y_0 = 0."""
    from scipy.sparse.linalg import splu

    factors = splu(
        matrix[1:, 1:].tocsc(),
        permc_spec="MMD_AT_PLUS_A",
        diag_pivot_thresh=0.0,  # Λ is diagonally dominant, so no other pivot is better
        options={"SymmetricMode": True},
    )
    return lambda b: np.concatenate([np.zeros_like(b[:1]), factors.solve(b[1:])])
