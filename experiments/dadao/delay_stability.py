"""Measure whether methods converge if exchanges take time, with real workers in virtual time.

    a2cid2   16 workers on a ring, one exchange per worker and unit of time; x_i ~ N(0, I), no
             gradients; error: (1/n) Σ ‖x_i − x̄‖²
    dadao    8 workers on a ring at the designed rates, f_i(x) = ½ h_i ‖x − c_i‖², h_i = 1 and κ
             in turn, Poisson gradients, from 0; error: (1/n) Σ ‖x_i − x*‖²
    outer    8 workers, each with edges to all others, f_i(x) = ½ h_i ‖x‖², h_i = ⅕ and 1 in turn,
    an outer
             step after 10 local ones; x_i ~ N(0, I); error: (1/n) Σ ‖x_i‖²
    often    the same, with ten times as many exchanges

Errors are means over seeds, relative to time 0. The growth is the change of their logarithm per
unit of time, from the time `settled` to the end. An edge carries one exchange at a time.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import convex
import numpy as np
import plots
from numpy.typing import NDArray

from decent.dynamics import Acid, Dadao, Diloco, Dynamics, Gasloc, Noloco, PlainGossip
from decent.observe import style
from decent.schedule import Poisson, stream
from decent.simulation import Cluster, Network, Pace
from decent.testing import cluster
from decent.topology import Link, Topology, family
from decent.worker import Limits, Worker
from experiments.tools.reproduce import Progress

Figures = dict[str, Any]
Floats = NDArray[np.float64]
KAPPA = 10.0
SIZE = 16  # coordinates
POINTS = 41
EVERY = 10.0  # local steps in a phase
RATE = 0.1  # the learning rate of local steps
TITLES = {
    "a2cid2": "consensus, ring of 16", "dadao": "DADAO, ring of 8",
    "outer": "outer steps, 2 contacts a phase", "often": "outer steps, 20 contacts a phase",
}  # fmt: skip
BOUNDS = {"a2cid2": (-0.22, 0.12), "dadao": (-0.06, 0.12)}
FOREVER_S = 1e9
LIMITS = Limits(
    chunk=SIZE, beat_s=FOREVER_S, silent_s=FOREVER_S, dead_s=FOREVER_S, start_s=FOREVER_S,
    retry_s=FOREVER_S,
)  # fmt: skip
"""without repeated messages and heartbeats, as no message is lost and no worker dies"""


@dataclass(frozen=True)
class Method:
    """A method. With `follow`, its constants follow the rates and delays that a worker measures."""

    label: str
    dynamics: Dynamics
    follow: bool = False


class Problem:
    """The workers on a `topology`, the methods to compare, and further `options` of the cluster."""

    topology: Topology
    methods: ClassVar[dict[str, Method]]
    options: dict[str, Any]

    def initial(self, seed: int) -> Floats:
        """Return the parameters of all workers at the start, [n, d]."""
        raise NotImplementedError

    def error(self, points: Floats) -> float:
        """Return the error of the workers' parameters [n, d]."""
        raise NotImplementedError

    def start(self, method: Method, round_trip: float, seed: int) -> Cluster:
        """Return workers that use this method over links with this round trip."""
        return cluster(
            self.topology, method.dynamics, Poisson(), SIZE, initial=self.initial(seed),
            network=Network(self.topology, Link(round_trip / 2)), limits=LIMITS, merge=False,
            follow=method.follow, seed=seed, **self.options,
        )  # fmt: skip


class Consensus(Problem):
    """Workers without gradients."""

    methods: ClassVar = {
        "gossip": Method("gossip", PlainGossip()),
        "nominal": Method("A²CiD², nominal rates", Acid()),
        "achieved": Method("A²CiD², achieved rates", Acid(), follow=True),
    }

    def __init__(self) -> None:
        self.topology = family("ring", 16).with_models_per_worker(1.0)
        self.options: dict[str, Any] = {}

    def initial(self, seed: int) -> Floats:
        return stream(seed, "points").standard_normal((self.topology.n, SIZE))

    def error(self, points: Floats) -> float:
        return float(np.square(points - points.mean(0)).sum(1).mean())


class Descent(Problem):
    """Workers that minimise Σ_i f_i with DADAO."""

    methods: ClassVar = {
        "published": Method("published", Dadao(1.0, KAPPA, "published")),
        "safety2": Method("for rates 2× lower", Dadao(1.0, KAPPA, safety=2.0)),
        "safety4": Method("for rates 4× lower", Dadao(1.0, KAPPA, safety=4.0)),
        "achieved": Method("achieved rates", Dadao(1.0, KAPPA), follow=True),
    }

    def __init__(self) -> None:
        self.topology = convex.with_designed_rates(family("ring", 8))
        n = self.topology.n
        self.curvatures = np.where(np.arange(n) % 2, KAPPA, 1.0)
        self.centres = stream(0, "centres").standard_normal((n, SIZE))
        self.optimum = self.curvatures @ self.centres / self.curvatures.sum()
        self.options = {
            "learner": self.learn,
            "paces": [Pace(poisson=True)] * n,
            "steps": 10**9,
        }

    def learn(self, worker: Worker) -> None:
        """Make a local step: x ← x − γ (∇f_i(x) + residual)."""
        system = worker.slots.system.relative
        state = worker.slots.array
        gradient = self.curvatures[worker.me] * (state[0] - self.centres[worker.me])
        state[0] += system.kick[0] * (gradient + system.residual @ state)

    def initial(self, seed: int) -> Floats:
        return np.zeros_like(self.centres)

    def error(self, points: Floats) -> float:
        return float(np.square(points - self.optimum).sum(1).mean())


class OuterSteps(Problem):
    """Workers with outer steps. Their functions have the same optimum."""

    contacts = 2.0  # exchanges that a worker plans in a phase
    methods: ClassVar = {
        "diloco": Method("DiLoCo, momentum 0.5", Diloco(EVERY, momentum=0.5)),
        "heavy": Method("DiLoCo, momentum 0.9", Diloco(EVERY, momentum=0.9)),
        "noloco": Method("NoLoCo", Noloco(EVERY)),
        "gasloc": Method("GASLoC", Gasloc(EVERY)),
    }

    def __init__(self) -> None:
        self.topology = family("complete", 8).with_models_per_worker(self.contacts / EVERY)
        self.options = {"learner": self.learn, "steps": 10**9}

    def learn(self, worker: Worker) -> None:
        """Make a local step."""
        curvature = 1.0 if worker.me % 2 else 0.2
        worker.slots.array[0] *= 1 - RATE * curvature

    def initial(self, seed: int) -> Floats:
        return stream(seed, "points").standard_normal((self.topology.n, SIZE))

    def error(self, points: Floats) -> float:
        return float(np.square(points).sum(1).mean())


class FrequentExchanges(OuterSteps):
    """Workers with outer steps and ten times as many exchanges."""

    contacts = 20.0


PROBLEMS: dict[str, type[Problem]] = {
    "a2cid2": Consensus, "dadao": Descent, "outer": OuterSteps, "often": FrequentExchanges,
}  # fmt: skip


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    found: Figures = {}
    for k, (name, kind) in enumerate(PROBLEMS.items()):
        problem = kind()
        found[name] = {}
        own = {key: value[name] for key, value in settings.items()}
        for part, (key, method) in enumerate(problem.methods.items()):
            done = (k + part / len(problem.methods)) / len(PROBLEMS)
            progress(f"{name}: {method.label}", done)
            found[name][key] = _over_delays(problem, method, own)
    table = [_row(name, each) for name in PROBLEMS for each in found[name].values()]
    comparison = _compare(found["a2cid2"]["achieved"], found["a2cid2"]["gossip"])
    return {**found, "momentum": comparison, "shown": settings["shown"], "table": table}


def _over_delays(problem: Problem, method: Method, settings: dict[str, Any]) -> Figures:
    """Return errors and growths of a method for each round trip."""
    times = np.linspace(0, settings["until"], POINTS)
    curves, shares = [], []
    for round_trip in settings["round_trips"]:
        errors, share = _mean_error(problem, method, round_trip, times, settings["seeds"])
        curves.append(errors)
        shares.append(share)
    late = times >= settings["settled"]
    growths = [float(np.log(each[-1] / each[late][0]) / np.ptp(times[late])) for each in curves]
    return {
        "label": method.label, "round_trips": settings["round_trips"], "growth": growths,
        "achieved": shares, "times": times.tolist(),
        "error": [[float(f"{value:.4g}") for value in each] for each in curves],
        **_bounds(settings["round_trips"], growths),
    }  # fmt: skip


def _mean_error(
    problem: Problem, method: Method, round_trip: float, times: Floats, seeds: int
) -> tuple[Floats, float]:
    """Return the mean error at `times`, relative to the start, and the share of the planned
    exchanges that were completed."""
    errors = np.zeros(len(times))
    completed = 0.0
    for seed in range(seeds):
        workers = problem.start(method, round_trip, seed)
        for k, time in enumerate(times.tolist()):
            errors[k] += problem.error(_points(workers.run(time)))
        completed += sum(each.context.stats.completed for each in workers.workers.values())
    return errors / errors[0], completed / (seeds * times[-1] * sum(problem.topology.rates))


def _points(running: Cluster) -> Floats:
    """Return the parameters of all workers at this time, [n, d]."""
    for worker in running.workers.values():
        worker.refresh(running.now_s)
    return np.array([worker.slots.array[0] for worker in running.workers.values()])


def _bounds(round_trips: list[float], growths: list[float]) -> Figures:
    """Return the longest round trip at which the error falls, and the shortest at which it
    grows."""
    grows = [delay for delay, growth in zip(round_trips, growths, strict=True) if growth >= 0]
    first = min(grows, default=None)
    falls = [delay for delay in round_trips if first is None or delay < first]
    return {"converges_up_to": max(falls, default=None), "diverges_from": first}


def _compare(momentum: Figures, gossip: Figures) -> Figures:
    """Return the ratios of the rates of decay with and without momentum, and for each round trip
    the time from which on momentum has the smaller error."""
    ratios = np.array(momentum["growth"]) / gossip["growth"]
    ahead = {}
    for k, delay in enumerate(momentum["round_trips"]):
        behind = np.array(momentum["error"][k]) > np.array(gossip["error"][k])
        last = int(np.flatnonzero(behind).max(initial=-1)) + 1
        ahead[f"{delay:g}"] = momentum["times"][last] if last < len(behind) else None
    return {"faster": {"least": ratios.min(), "most": ratios.max()}, "ahead_from": ahead}


def _row(problem: str, found: Figures) -> Figures:
    return {
        "": TITLES[problem],
        "method": found["label"],
        "growth without delay": found["growth"][0],
        "converges up to": found["converges_up_to"],
        "diverges from": found["diverges_from"],
        "longest round trip": found["round_trips"][-1],
        "growth there": found["growth"][-1],
        "exchanges there, of nominal": found["achieved"][-1],
    }


def plot(figures: Figures, folder: Path) -> None:
    figure, grid = style.panels(2, len(TITLES))
    for (left, right), (name, title) in zip(grid, TITLES.items(), strict=True):
        shown = figures["shown"][name]
        for method in figures[name].values():
            plots.line(left, method["round_trips"], method["growth"], method["label"])
            curve = method["error"][method["round_trips"].index(shown)]
            plots.line(right, method["times"], curve, method["label"])
        left.axhline(0, color=style.BLACK, linewidth=0.8)
        left.set_ylim(*BOUNDS.get(name, (-0.2, 0.2)))
        right.set_ylim(1e-6, 1e4)
        growth, caption = "growth per unit of time", f"{title}, round trip {shown:g}"
        plots.finish(left, x="round trip", y=growth, title=title, legend=False)
        plots.finish(right, x="time", y="error", title=caption, log="y", legend=False)
        right.legend(loc="lower left")
    style.save(figure, folder / "delays.svg")
