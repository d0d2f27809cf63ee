"""Optimal edge rates: those that minimise √(χ₁χ₂) within a budget of exchanges.

The budget limits the exchanges per unit of time, Σ λ_e ≤ T. With
Λ = Σ λ_e (e_i − e_j)(e_i − e_j)ᵀ over the m edges of n workers, the semidefinite programme is

    minimise t₁ + t₂  over λ ≥ 0, u ≥ 0, Σ λ_e ≤ u·T, such that
      u² (e_i − e_j)ᵀ Λ⁺ (e_i − e_j) ≤ t₁   on every edge (i, j)
      Λ ⪰ (1/t₂)·(I − 11ᵀ/n)

and the rates are λ/u, with √(2χ₁χ₂) = (t₁ + t₂)/2. The second constraint is on a matrix of order
n − 1, after projection on the vectors orthogonal to 1. In the source, the first constraint is on a
matrix of order n for each edge. Here the resistance is computed by Thomson's principle: it is the
least energy Σ_e f_e²/λ_e of a current f of strength u from i to j. That gives m² cones of three
numbers, and is tens of times faster.

χ₂ is a maximum over the edges whose rate is not 0, but the programme counts all edges. So dropping
edges may be better still: the edges with the smallest rates are dropped, a few at a time, while the
graph stays connected. The programme is solved again each time, and the best solution is returned.
This is a search: it does not prove that no other set of edges is better.

At n = 16 everything takes seconds. On two cores, one solution takes 100 s and 0.7 GB for 64 workers
with 352 edges, and 125 s and 1.2 GB for 32 workers with all 496 edges. The search needs several.

Source: Nabli and Oyallon, "DADAO: Decoupled Accelerated Decentralized Asynchronous Optimization",
JMLR 26(207), 2025, section 4 and Prop. 7 (which has u ≥ 1; that is wrong for dense graphs).
"""

import math
import warnings
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from decent.errors import RuntimeFault, TopologyError
from decent.extras import import_extra
from decent.topology.edges import Edge, Pairs, as_pairs, connected
from decent.topology.graph import Topology

Vector = NDArray[np.float64]
Matrix = NDArray[np.float64]

LARGEST_WORKERS = 64
LARGEST_EDGES = 512
TOLERANCE = 1e-7
SMALLEST_GAIN = 1e-5
"""A smaller relative gain is not worth unequal rates."""
SMALLEST_RATE = 1e-4
"""An edge with a smaller share of the highest rate is dropped."""
SEARCH_STEPS = 8
"""Steps of the search in which all edges that can be dropped are dropped."""
PATIENCE = 2
"""The search ends after this number of successive steps without an improvement."""


@dataclass(frozen=True)
class Optimum:
    """The result of optimising edge rates: the uniform baseline and the optimised topology.

    Both use up the budget. Edges that should be dropped have the rate 0.
    """

    uniform: Topology
    optimised: Topology

    @property
    def gain(self) -> float:
        """The factor by which the optimal rates reduce the mixing time √(χ₁χ₂), 1 or more."""
        return _mixing_time(self.uniform) / _mixing_time(self.optimised)

    @property
    def dropped(self) -> tuple[Edge, ...]:
        """The edges whose optimised exchange rate is 0."""
        best = self.optimised
        return tuple(edge for edge, rate in zip(best.edges, best.rates, strict=True) if rate == 0)


def exchanges_needed(topology: Topology) -> float:
    """Return the total exchange rate at which accelerated gossip reaches its full speed (χ₁χ₂ = ½):
    Σ rates · √(2χ₁χ₂).

    The value depends only on the proportions of the rates. Lower is better.
    """
    return math.fsum(topology.rates) * _mixing_time(topology)


def _mixing_time(topology: Topology) -> float:
    """Return the time scale on which accelerated gossip reaches consensus, √(2χ₁χ₂)."""
    return math.sqrt(2 * topology.chi_1 * topology.chi_2)


def optimize(
    topology: Topology,
    total: float | None = None,
    *,
    prune: bool = True,
    progress: Callable[[str], None] = lambda text: None,
) -> Optimum:
    """Find the edge rates that minimise the mixing time √(χ₁χ₂). Edges of rate 0 may be used too.

    The budget is `total` exchanges per unit of time, by default the sum of the present rates.
    Without `prune` no edge is dropped. `progress` is called with a line of text after each
    solution.

    Raises TopologyError for an invalid budget and for a graph that is too large, MissingExtra
    without cvxpy and clarabel, and RuntimeFault if the solver fails.
    """
    n = topology.n
    m = len(topology.edges)
    if n < 2:
        raise TopologyError("1 worker has no edges to optimise", remedy="give 2 workers or more")
    if n > LARGEST_WORKERS or m > LARGEST_EDGES:
        raise TopologyError(
            f"{n} workers with {m} edges are too many to optimise in reasonable time: the limits "
            f"are {LARGEST_WORKERS} workers and {LARGEST_EDGES} edges",
            remedy="keep the present rates",
        )
    if total is None:
        total = math.fsum(topology.rates)
    if not (math.isfinite(total) and total > 0):
        raise TopologyError(
            f"total = {total} is not a finite number greater than 0",
            remedy="give the limit in exchanges per unit of time, or 1 for relative rates",
        )
    uniform = topology.with_rates([total / m] * m)
    best = uniform
    without_improvement = 0
    for solution in _candidate_rates(uniform, total, prune):
        used = sum(rate > 0 for rate in solution.rates)
        needed = exchanges_needed(solution)
        progress(f"{used} edges: {needed:.5g} exchanges per unit of time needed")
        if _mixing_time(solution) < _mixing_time(best) * (1 - SMALLEST_GAIN):
            best = solution
            without_improvement = 0
        else:
            without_improvement += 1
        if without_improvement == PATIENCE:
            break
    method = f"rates that minimise √(χ₁χ₂) at {total:.6g} in all, after Nabli and Oyallon"
    source = f"{method}, JMLR 26(207), 2025; the graph: {topology.source or topology.family}"
    return Optimum(uniform, replace(best, source=source))


def _candidate_rates(topology: Topology, total: float, prune: bool) -> Iterator[Topology]:
    """Yield the optimal rates on all edges, and then, with `prune`, on fewer and fewer edges.

    Each step drops the same number of edges, those with the smallest rates, and all other edges
    with a negligible rate. Edges without which the graph is not connected stay. The search ends
    when no edge can be dropped.
    """
    n = topology.n
    pairs = as_pairs(topology.edges)
    per_step = math.ceil((len(pairs) - n + 1) / SEARCH_STEPS)
    kept = np.ones(len(pairs), bool)
    while True:
        rates = np.zeros(len(pairs))
        rates[kept] = _solve_rates(n, pairs[kept], total)
        yield topology.with_rates(rates.tolist())
        if not prune:
            return
        kept = rates > 0
        dropped = 0
        slowest_first = np.argsort(rates, kind="stable")[np.count_nonzero(~kept) :]
        for k in slowest_first:
            if dropped >= per_step and rates[k] > SMALLEST_RATE * rates.max():
                break
            kept[k] = False
            if connected(n, pairs[kept]):
                dropped += 1
            else:
                kept[k] = True
        if not dropped:
            return


def _solve_rates(n: int, pairs: Pairs, total: float) -> Vector:
    """Return the optimal rates on these edges, [edges], scaled so that their sum is `total`."""
    import_extra("clarabel", "optimising rates", extra="rates")
    cp = import_extra("cvxpy", "optimising rates", extra="rates")
    rates, problem = _build_programme(cp, _incidence_matrix(n, pairs))
    with warnings.catch_warnings(), suppress(cp.SolverError):
        warnings.simplefilter("ignore")  # about accuracy, which the status tells too
        precision = dict.fromkeys(("tol_gap_abs", "tol_gap_rel", "tol_feas"), TOLERANCE)
        problem.solve(solver=cp.CLARABEL, **precision)
    if problem.status not in (cp.OPTIMAL, cp.OPTIMAL_INACCURATE):  # the latter to 5·10⁻⁵
        raise RuntimeFault(
            f"the solver found no optimal rates for {n} workers and {len(pairs)} edges (status: "
            f"{problem.status}). Try a budget or a graph whose numbers differ less in magnitude"
        )
    found: Vector = np.maximum(rates.value, 0.0)
    return found * (total / math.fsum(found))


def _incidence_matrix(n: int, pairs: Pairs) -> Matrix:
    """Return the incidence matrix [m, n]: 1 at one end of an edge, −1 at the other."""
    found = np.zeros((len(pairs), n))
    found[np.arange(len(pairs)), pairs[:, 0]] = 1.0
    found[np.arange(len(pairs)), pairs[:, 1]] = -1.0
    return found


def _build_programme(cp: Any, incidence: Matrix) -> tuple[Any, Any]:
    """Build the semidefinite programme in cvxpy; return the variable of the rates and the problem.

    Its unit of rates is the mean rate of an edge, so that the solver's numbers are of order 1.
    """
    m, n = incidence.shape
    edges = incidence @ np.linalg.qr(np.eye(n)[:, 1:] - 1 / n)[0]  # [m, n − 1], orthogonal to 1
    rates = cp.Variable(m, nonneg=True)
    u = cp.Variable(nonneg=True)
    t1 = cp.Variable()
    gap = cp.Variable(nonneg=True)  # 1/t₂
    current = cp.Variable((m, m))  # row e: over each edge, for a flow between the ends of edge e
    energy = cp.Variable((m, m))
    across = cp.vec(cp.outer(np.ones(m), rates), order="C")
    f = cp.vec(current, order="C")
    power = cp.vec(energy, order="C")
    return rates, cp.Problem(
        cp.Minimize(t1 + cp.inv_pos(gap)),
        [
            cp.sum(rates) <= u * m,
            edges.T @ cp.diag(rates) @ edges >> gap * np.eye(n - 1),
            current @ incidence == u * incidence,
            cp.SOC(across + power, cp.vstack([2 * f, across - power])),  # f² ≤ power · rate
            cp.sum(energy, axis=1) <= t1,
        ],
    )
