"""Measure whether DADAO converges with fewer or more exchanges than its parameters are designed
for.

Each worker has f_i(x) = ½ h_i (x − c_i)², with x in one dimension. Let e [N] be the differences of
all slots of all workers from their values at the optimum. They drift and jump linearly:

    drift         e' = F e
    exchange i–j  e ← e + u (v·e),    u = −(1_i − 1_j) ⊗ b,    v = (1_i − 1_j) ⊗ m
    gradient i    e ← e + u (v·e),    u = 1_i ⊗ k,             v = 1_i ⊗ (h_i probe + residual)

So with the rates λ_k of the events, M = E[e eᵀ] and F̄ = F + Σ_k λ_k u_k v_kᵀ

    M' = F̄ M + M F̄ᵀ + Σ_k λ_k (v_kᵀ M v_k) u_k u_kᵀ.

M grows as e^(st) with the s at which R(s) has spectral radius 1, or twice the exponent of F̄ if
that is larger:

    R_kl(s) = λ_k v_kᵀ X_l v_k,    s X_l − F̄ X_l − X_l F̄ᵀ = u_l u_lᵀ

R has only one row and column for each kind of event, and its radius decreases with s. Σ z = Σ z̃ =
0.
"""

import math
from itertools import product
from pathlib import Path
from typing import Any

import convex
import numpy as np
import plots
import torch
from numpy.typing import NDArray
from scipy.integrate import solve_ivp
from scipy.optimize import brentq

from decent.dynamics import Dadao, System
from decent.observe import style
from decent.schedule import stream
from decent.simulation.ideal.engine import Engine, initial_state
from decent.simulation.ideal.events import Superposed
from decent.tasks.ridge import Quadratic
from decent.topology import Topology, family
from experiments.tools.reproduce import Progress

Figures = dict[str, Any]
Floats = NDArray[np.float64]
BALANCED = ("z", "z̃")  # slots that sum to 0 over the workers
POINTS = 60
KINDS = ("published", "general")
DASHES = {"10": "-", "100": "--"}  # κ → the style of its line
NEARLY = 0.8  # a share of the designed rates
RATE = "rate / designed rate"


class SecondMoments:
    """The linear equations for the second moments M of the errors, from F̄ in its eigenvectors and
    λ, u, v of every kind of event."""

    def __init__(self, system: System, topology: Topology, curvatures: Floats) -> None:
        self.basis = basis = _basis(system, topology.n)
        self.rates, u, v = _events(system, topology, curvatures)
        self.u = u @ basis
        self.v = v @ basis
        self.parameters = basis[:: len(system.slots)]
        flow = basis.T @ np.kron(np.eye(topology.n), system.flow) @ basis
        self.mean = flow + (self.u.T * self.rates) @ self.v
        self.values, vectors = np.linalg.eig(self.mean)
        left = self.v @ vectors
        right = np.linalg.solve(vectors, self.u.T).T
        self._pairs = left[:, None] * right[None]

    def radius(self, s: float) -> float:
        """Return the spectral radius of R(s)."""
        weights = 1 / (s - self.values[:, None] - self.values)
        response = np.einsum("klq,klq->kl", self._pairs @ weights, self._pairs).real
        return float(np.abs(np.linalg.eigvals(self.rates[:, None] * response)).max())

    @property
    def exponent(self) -> float:
        """The growth of E|e|² per unit of time."""
        least = 2 * float(self.values.real.max())

        def excess(logarithm: float) -> float:
            return self.radius(least + math.exp(logarithm)) - 1

        low, high = math.log(1e-9), math.log(100.0)
        if excess(low) <= 0:
            return least
        return least + math.exp(brentq(excess, low, high))

    def curve(self, start: Floats, times: Floats) -> Floats:
        """Return (1/n) Σ E(x_i − x*)² at `times`, for differences `start` [n·S] at time 0."""
        size = len(self.mean)

        def change(_: float, flat: Floats) -> Floats:
            M = flat.reshape(size, size)
            seen = self.rates * np.einsum("ki,ij,kj->k", self.v, M, self.v)
            drift = self.mean @ M
            return (drift + drift.T + (self.u.T * seen) @ self.u).ravel()

        first = np.outer(start @ self.basis, start @ self.basis).ravel()
        ends = (0.0, float(times[-1]))
        found = solve_ivp(change, ends, first, t_eval=times, rtol=1e-6, atol=0.0).y
        moments = found.T.reshape(-1, size, size)
        return np.einsum("ni,tij,nj->t", self.parameters, moments, self.parameters) / len(
            self.parameters
        )


def _basis(system: System, n: int) -> Floats:
    """Return an orthonormal basis [n·S, N], without the means of slots that sum to 0."""
    complete = np.eye(n)
    without_mean = np.linalg.svd(np.eye(n) - 1 / n)[0][:, : n - 1]
    slots = zip(system.slots, np.eye(len(system.slots)), strict=True)
    parts = [
        np.kron(without_mean if name in BALANCED else complete, one[:, None]) for name, one in slots
    ]
    return np.hstack(parts)


def _events(
    system: System, topology: Topology, curvatures: Floats
) -> tuple[Floats, Floats, Floats]:
    """Return λ [K], u and v [K, n·S] of all events."""
    one = np.eye(topology.n)
    ends = np.array([one[i] - one[j] for i, j in topology.edges])
    seen = curvatures[:, None] * system.probe + system.residual
    rates = np.concatenate([topology.rates, np.ones(topology.n)])
    u = np.vstack([-np.kron(ends, system.mix), np.kron(one, system.kick)])
    v = np.vstack(
        [np.kron(ends, system.message), [np.kron(*each) for each in zip(one, seen, strict=True)]]
    )
    return rates, u, v


class Problem:
    """Functions with curvatures 1 and κ in turn and centres N(0, 1), on a graph with designed
    rates."""

    def __init__(self, graph: str, n: int, kappa: float) -> None:
        self.topology = convex.with_designed_rates(family(graph, n))
        self.kappa = kappa
        self.curvatures = np.where(np.arange(n) % 2, kappa, 1.0)
        self.centres = stream(0, "centres").standard_normal(n)
        self.optimum = float(self.curvatures @ self.centres / self.curvatures.sum())

    def scaled(self, factor: float) -> Topology:
        """Return the graph with the designed rates times a factor."""
        return self.topology.with_rates([factor * rate for rate in self.topology.rates])

    def system(self, parameters: str, factor: float) -> System:
        """Return the system: published parameters are for the designed rates, general ones for the
        actual rates."""
        if parameters == "published":
            factor = 1.0
        rule = Dadao(1.0, self.kappa, parameters)
        return rule.system(self.topology.chi_1 / factor, self.topology.chi_2 / factor)

    def moments(self, parameters: str, factor: float) -> SecondMoments:
        return SecondMoments(self.system(parameters, factor), self.scaled(factor), self.curvatures)

    def threshold(self) -> float:
        """Return the factor at which, with published parameters, the mean square is constant."""

        def excess(factor: float) -> float:
            return self.moments("published", factor).radius(0.0) - 1

        return float(brentq(excess, 0.3, 1.0, xtol=1e-4))

    def start(self) -> Floats:
        """Return the differences from the optimum [n·S] if x and all duals are 0."""
        y = self.curvatures * (self.optimum - self.centres) - self.optimum / 2
        x = np.full_like(y, self.optimum)
        z = y.mean() - y
        return -np.column_stack([x, x, y, y, z, z]).ravel()

    def simulate(
        self, parameters: str, factor: float, times: Floats, replicas: int, seed: int
    ) -> Floats:
        """Return (1/n) Σ (x_i − x*)² for each time and replica."""
        objective = Quadratic(self.curvatures[:, None, None], self.centres[:, None])
        points = torch.zeros(self.topology.n * replicas, 1, dtype=objective.dtype)
        state = initial_state(Dadao(1.0, self.kappa), points)
        events = Superposed(self.scaled(factor), replicas, seed)
        engine = Engine(objective, self.system(parameters, factor), events, state)
        found = []
        for time in times.tolist():
            engine.run(time)
            errors = (engine.points() - self.optimum).square()
            found.append(errors.view(replicas, -1).mean(1).numpy())
        return np.array(found)


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    theorem = convex.theorem_rate(1.0, settings["kappa"])
    swept = _sweep(settings, progress)
    cases = _cases(settings, progress)
    simulated = _simulations(settings, progress)
    return {
        "theorem": theorem,
        "factors": settings["factors"],
        "swept": swept,
        "general": _general_figures(swept, settings["factors"], theorem),
        "cases": {case["name"]: case for case in cases},
        "simulated": {f"{each['kind']}{100 * each['factor']:.0f}": each for each in simulated},
        "agreement": max(
            each["apart"] for each in simulated if each["exact"][-1] < each["exact"][-2]
        ),
        "table": [_row(case) for case in cases],
    }


def _sweep(settings: dict[str, Any], progress: Progress) -> Figures:
    """Return the growth of the mean square for each graph, kind of parameters and factor."""
    found = Figures()
    for k, graph in enumerate(settings["graphs"]):
        progress(f"exponents on the {graph}", 0.1 * k / len(settings["graphs"]))
        problem = Problem(graph, settings["workers"], settings["kappa"])
        found[graph] = {
            kind: [problem.moments(kind, factor).exponent for factor in settings["factors"]]
            for kind in KINDS
        }
    return found


def _general_figures(swept: Figures, factors: list[float], theorem: float) -> Figures:
    """Return how the rate of decay with general parameters depends on the rates of exchanges."""
    decays = -np.array([each["general"] for each in swept.values()])
    ratios = (decays / factors)[:, np.array(factors) <= 1]
    designed = decays[:, factors.index(1.0)]
    return {
        "spread": (ratios.max(1) / ratios.min(1)).max(),
        "over_theorem": designed.min() / theorem,
        "beyond": float(np.mean(decays[:, -1] / designed)),
    }


def _cases(settings: dict[str, Any], progress: Progress) -> list[Figures]:
    cases = [(graph, n) for graph, sizes in settings["sizes"].items() for n in sizes]
    found = []
    for k, (graph, n) in enumerate(cases):
        progress(f"thresholds, {graph} of {n}", 0.1 + 0.1 * k / len(cases))
        problem = Problem(graph, n, settings["kappa"])
        thresholds = {kappa: Problem(graph, n, float(kappa)).threshold() for kappa in DASHES}
        growth = {kind: problem.moments(kind, NEARLY).exponent for kind in KINDS}
        found.append(
            {
                "name": f"{graph}{n}",
                "graph": graph,
                "n": n,
                "thresholds": thresholds,
                "growth": growth,
            }
        )
    return found


def _row(case: Figures) -> Figures:
    row = {"graph": case["graph"], "n": case["n"]}
    row |= {f"published, diverges below, κ = {k}": each for k, each in case["thresholds"].items()}
    return row | {f"{kind}, growth at {NEARLY}×": each for kind, each in case["growth"].items()}


def _simulations(settings: dict[str, Any], progress: Progress) -> list[Figures]:
    problem = Problem(settings["simulated"], settings["workers"], settings["kappa"])
    runs = [(kind, factor) for kind in KINDS for factor in settings[kind]]
    found = []
    for k, run in enumerate(runs):
        progress(f"{run[0]} parameters at {run[1]}×", 0.2 + 0.8 * k / len(runs))
        found.append(_simulation(problem, *run, settings))
    return found


def _simulation(problem: Problem, kind: str, factor: float, settings: dict[str, Any]) -> Figures:
    """Return errors relative to the start: mean and median of the replicas, and the exact mean."""
    times = np.linspace(0, settings["until"], POINTS)
    each = problem.simulate(kind, factor, times, settings["replicas"], settings["seed"])
    exact = problem.moments(kind, factor).curve(problem.start(), times)
    curves = {"mean": each.mean(1), "median": np.median(each, 1), "exact": exact}
    short = {k: [float(f"{v:.4g}") for v in curve / exact[0]] for k, curve in curves.items()}
    apart = float(np.abs(np.log(curves["mean"] / exact)).max())
    above = float((each[-1] > each[0]).mean())
    return {
        "kind": kind, "factor": factor, "apart": apart, "above": above,
        "times": times.tolist(), **short,
    }  # fmt: skip


def plot(figures: Figures, folder: Path) -> None:
    figure, (left, middle, right) = style.panels(3, width=4.8)
    _plot_growth(left, figures)
    _plot_thresholds(middle, list(figures["cases"].values()))
    for each in figures["simulated"].values():
        plots.line(right, each["times"], each["mean"], f"{each['kind']}, {each['factor']}×")
        plots.guide(right, each["times"], each["exact"])
    right.set_ylim(1e-3, 1e5)
    plots.finish(right, x="time", y="mean square error", log="y", legend=False)
    right.legend(loc="lower left", ncols=2)
    style.save(figure, folder / "rates.svg")


def _plot_growth(axes: Any, figures: Figures) -> None:
    """Draw the growth for each graph. With general parameters the graphs hardly differ."""
    for graph, growth in figures["swept"].items():
        axes.plot(figures["factors"], growth["published"], label=graph)
    general = [growth["general"] for growth in figures["swept"].values()]
    axes.plot(figures["factors"], general[0], color=style.BLACK, label="general")
    for other in general[1:]:
        axes.plot(figures["factors"], other, color=style.BLACK)
    axes.axhline(0, color=style.BLACK, linewidth=0.8)
    axes.set_ylim(-0.06, 0.1)
    ticks = (0.1, 0.2, 0.5, 1, 2, 4)
    plots.finish(
        axes, x=RATE, y="growth of E‖x − x*‖² per unit of time", log="x", ticks=ticks, legend=False
    )
    axes.legend(title="published", loc="upper right")


def _plot_thresholds(axes: Any, cases: list[Figures]) -> None:
    """Draw the factor below which the published parameters diverge, over the number of workers."""
    graphs = list(dict.fromkeys(case["graph"] for case in cases))
    for (graph, colour), (kappa, dash) in product(
        zip(graphs, style.CYCLE, strict=False), DASHES.items()
    ):
        own = [case for case in cases if case["graph"] == graph]
        sizes, factors = [c["n"] for c in own], [c["thresholds"][kappa] for c in own]
        label = f"{graph}, κ = {kappa}"
        plots.line(axes, sizes, factors, label, color=colour, linestyle=dash, marker="o")
    axes.set_ylim(0.3, 1)
    ticks = sorted({case["n"] for case in cases})
    plots.finish(
        axes, x="workers", y=f"{RATE}, below it divergence", log="x", ticks=ticks, legend=False
    )
    axes.legend(loc="lower left", ncols=2)
