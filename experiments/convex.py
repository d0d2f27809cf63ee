"""Compare methods on convex functions: run them, and measure slopes and costs of their errors.

    error       (1/n) Σ_i ‖x_i − x*‖², relative to the start, where every x_i = 0. With replicas it
                is their mean, since the theorems are about E‖x − x*‖²
    gradients   per worker. This is DADAO's unit of time, so its error has a rate per gradient
    messages    in total: exchanges over edges, with one vector in each direction

DADAO runs at the rates for which it is designed: the rates of a graph are scaled so that χ₁χ₂ = ½.
A graph with one exchange per unit of time then has √(2χ₁χ₂). The theorem says that the error falls
at least as e^(−rt), with r = √(μ/L)/(8√2) (Nabli & Oyallon, ICML 2023, Th. 4).
"""

import math
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from decent.dynamics.dadao import Dadao
from decent.simulation.ideal.engine import Engine, initial_state
from decent.simulation.ideal.events import Superposed
from decent.simulation.rounds import Method, Problem, follow
from decent.tasks.convex import Convex
from decent.topology import Topology
from decent.topology.varying import static

Floats = NDArray[np.float64]
Bounds = tuple[float, float]
"""the largest and the smallest error of a part of a curve"""
TARGET = 1e-6


@dataclass(frozen=True)
class ErrorCurve:
    """The error of a method over its costs; the columns have the same length."""

    gradients: Floats
    messages: Floats
    error: Floats

    def slope(self, cost: str = "gradients", part: Bounds = (1e-4, 1e-10)) -> float:
        """Return d ln(error) / d cost, a least-squares fit over a `part` of the curve.

        The part is from where the error is first below its upper bound to where it is first below
        the lower one. The slope is NaN if the part has too few points.
        """
        first = int(np.argmax(self.error < part[0]))
        last = int(np.argmax(self.error < part[1]))
        if self.error[last] >= part[1]:
            last = len(self.error)
        if self.error[first] >= part[0] or last - first < 3:
            return math.nan
        x, y = getattr(self, cost)[first:last], np.log(self.error[first:last])
        return float(np.polyfit(x, y, 1)[0])

    def spent(self, cost: str, target: float = TARGET) -> float:
        """Return the cost from which on the error stays below `target`; NaN if it never does."""
        above = np.flatnonzero(self.error > target)
        k = int(above[-1]) + 1 if len(above) else 0
        if k in (0, len(self.error)):
            return math.nan
        low, high = np.log(self.error[k - 1 : k + 1])
        share = (low - math.log(target)) / (low - high)
        x = getattr(self, cost)
        return float(x[k - 1] + share * (x[k] - x[k - 1]))

    def sampled(self, points: int = 80) -> dict[str, list[float]]:
        """Return columns for a plot, with at most so many points, evenly spaced in the
        logarithm."""
        count = len(self.error)
        places = np.unique(np.geomspace(1, count, min(points, count)).round().astype(int)) - 1
        columns = {name: getattr(self, name)[places] for name in ("gradients", "messages", "error")}
        return {name: [float(f"{v:.4g}") for v in values] for name, values in columns.items()}


def theorem_rate(mu: float, L: float) -> float:
    """Return the rate of decay r in DADAO's theorem, per unit of time at χ₁χ₂ = ½."""
    return math.sqrt(mu / L) / (8 * math.sqrt(2))


def designed_exchanges(topology: Topology) -> float:
    """Return the exchanges per unit of time, over all edges, at which χ₁χ₂ = ½."""
    return math.fsum(topology.rates) * math.sqrt(2 * topology.chi_1 * topology.chi_2)


def with_designed_rates(topology: Topology) -> Topology:
    """Return the graph with rates in the same proportions, but χ₁χ₂ = ½."""
    scale = math.sqrt(2 * topology.chi_1 * topology.chi_2)
    return topology.with_rates([scale * rate for rate in topology.rates])


def dadao(
    objective: Convex,
    topology: Topology,
    *,
    target: float,
    limit: float,
    replicas: int = 8,
    every: float = 1.0,
    seed: int = 0,
    curvature: tuple[float, float] | None = None,
) -> ErrorCurve:
    """Run DADAO on the graph with designed rates, until the error is below `target`, or for `limit`
    units of time. The error is measured `every` so many. `curvature` is μ and L; by default those
    of the objective."""
    rule = Dadao(*(curvature or (objective.mu, objective.L)))
    graph = with_designed_rates(topology)
    points = torch.zeros(objective.n * replicas, objective.size, dtype=objective.dtype)
    system = rule.system(graph.chi_1, graph.chi_2)
    events = Superposed(graph, replicas, seed)
    engine = Engine(objective, system, events, initial_state(rule, points))
    rows: list[tuple[float, float, float]] = []
    for time in np.arange(0, limit + every, every).tolist():
        engine.run(time)
        error = _error(objective, engine.points())
        rows.append((engine.gradients / engine.workers, engine.exchanges / replicas, error))
        if error < target * rows[0][2]:
            break
    return _curve(rows)


def rounds(
    objective: Convex,
    topology: Topology,
    method: Method,
    *,
    target: float,
    limit: float,
    every: float = 0.0,
) -> ErrorCurve:
    """Run a method that works in rounds on the graph, until the error is below `target`, or for
    `limit` gradients per worker. The error is measured `every` so many."""
    start = torch.zeros(objective.n, objective.size, dtype=objective.dtype)
    first = _error(objective, start)
    curve = follow(
        method,
        Problem(objective, static(topology), topology, start),
        gradients=limit,
        until=lambda measured: measured["distance"] < target * first,
        every=every,
    )
    columns = (curve.gradients, curve.messages, curve.measures["distance"])
    return _curve(list(zip(*(column.tolist() for column in columns), strict=True)))


def fitted_exponent(x: list[float], y: list[float]) -> float:
    """Return the exponent p of the fit y ∝ xᵖ."""
    return float(np.polyfit(np.log(x), np.log(y), 1)[0])


def _error(objective: Convex, points: torch.Tensor) -> float:
    return float((points - objective.optimum).square().sum(1).mean())


def _curve(rows: list[tuple[Any, ...]]) -> ErrorCurve:
    gradients, messages, error = np.array(rows, dtype=np.float64).T
    return ErrorCurve(gradients, messages, error / error[0])
