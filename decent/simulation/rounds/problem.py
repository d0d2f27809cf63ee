"""The interface of round-based methods: `Problem`, `Method`, `Round`; and `follow`, which runs one.

A method is a generator whose local variables are the state of the algorithm. In each round every
worker takes one gradient and then communicates as the method defines, unless the method says
otherwise. Costs are counted in the same way for all methods:

    gradients   per worker: the mean over the n workers of the gradients each has taken; a dual
                gradient ∇f_i* counts as one gradient.
    messages    in total: exchanges over edges, with one vector each way on one edge. A vector sent
                one way counts ½. A mean over all n workers counts n − 1, up and down a tree.

Points are X [n, d]; row i has the parameters of worker i. Rounds of mixing count from 0.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple, Protocol, runtime_checkable

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from decent.errors import ConfigError, RuntimeFault
from decent.learning.local_optimizer import SGD, LocalOptimizer
from decent.learning.objective import Objective, consensus_distance
from decent.schedule import stream
from decent.simulation.ideal.batches import EventsByWorker
from decent.simulation.ideal.events import Events
from decent.topology import Topology
from decent.topology.varying import Varying

DualGradients = Callable[[Tensor, Tensor], Tensor]
Ints = NDArray[np.int64]
Floats = NDArray[np.float64]


@dataclass
class Problem:
    """The functions f_1 … f_n to minimise together, and the graph that connects their workers.

    Methods that mix with a matrix W use `mixing`; those that draw edges or need a Laplacian use
    `topology`. `optimizer` makes a new optimizer for the local steps of n workers. Without it they
    are gradient descent with a step size from theory: 1/L unless the method has another one.
    """

    objective: Objective
    mixing: Varying
    topology: Topology
    start: Tensor  # [n, d]
    optimizer: Callable[[], LocalOptimizer] | None = None
    loss: float | None = None
    """the mean loss at the last gradients, if the objective gives losses"""
    weights: Tensor | None = None
    """[n], the weight of each worker in a mean over all; by default all are equal"""

    def __post_init__(self) -> None:
        n = self.objective.n
        size = self.objective.size
        if tuple(self.start.shape) != (n, size):
            raise ConfigError(
                f"start has shape {tuple(self.start.shape)}, but the objective needs ({n}, {size})",
                remedy="give one row of parameters for each worker",
            )
        if self.topology.n != n:
            raise ConfigError(
                f"the topology has {self.topology.n} workers, but the objective has {n}",
                remedy="use a topology with one worker for each f_i",
            )

    @property
    def n(self) -> int:
        """The number of workers."""
        return self.objective.n

    @cached_property
    def workers(self) -> Tensor:
        """The numbers of all workers, [n]."""
        return torch.arange(self.n, device=self.start.device)

    def gradient(self, points: Tensor, workers: Tensor | None = None) -> Tensor:
        """Return each worker's gradient at its row of `points`, by default for all workers."""
        if workers is None:
            workers = self.workers
        drawn = self.objective.draw(workers)
        gradients, losses = self.objective.gradients(points, workers, drawn)
        if losses is not None:
            self.loss = float(losses.mean())
        return gradients

    def mix(self, k: int, points: Tensor) -> Tensor:
        """Multiply the workers' parameters `points` [n, d] by the gossip matrix of round `k`."""
        return points.new_tensor(self.mixing.weights(k)) @ points

    def mean(self, points: Tensor) -> Tensor:
        """Return the mean over all workers by `weights`, [1, d]."""
        if self.weights is None:
            return points.mean(dim=0, keepdim=True)
        shares = (self.weights / self.weights.sum()).to(points)
        return shares[None] @ points

    def local(self, part: float = 1.0) -> LocalOptimizer:
        """Return a new optimizer for local steps: the problem's, or SGD with step `part`/L."""
        if self.optimizer is not None:
            return self.optimizer()
        return SGD(lr=part / self.constants("a local step", "give an optimizer")[1])

    def local_step(self, optimizer: LocalOptimizer, points: Tensor) -> Tensor:
        """Take one gradient at each worker's point and return the optimizer's steps, [n, d]."""
        return optimizer.displacement(self.gradient(points), self.workers, points)

    def constants(
        self, method: str, remedy: str = "choose a method that takes local steps"
    ) -> tuple[float, float]:
        """Return μ and L, the strong convexity and smoothness of every f_i.

        Raises ConfigError, which names `method` and the `remedy`, if the objective has none.
        """
        mu = getattr(self.objective, "mu", None)
        L = getattr(self.objective, "L", None)
        if mu is None or L is None:
            raise ConfigError(
                f"{method} needs strongly convex f_i whose constants are known, but the objective "
                "has no mu and L",
                remedy=f"{remedy}, or use a convex task such as ridge",
            )
        return float(mu), float(L)

    def dual_gradients(self, method: str) -> DualGradients:
        """Return the function that computes gradients of the workers' convex conjugates f_i*.

        ∇f_i*(y_i) is the minimiser of f_i(x) − ⟨x, y_i⟩. Raises ConfigError, which names
        `method`, if the objective does not have the function.
        """
        found: DualGradients | None = getattr(self.objective, "dual_gradients", None)
        if found is None:
            raise ConfigError(
                f"{method} needs the gradients of the conjugates f_i*, but the objective has no "
                "dual_gradients",
                remedy="choose a method that takes gradients of f_i",
            )
        return found

    def gossip_matrix(self) -> tuple[Tensor, float]:
        """Return the graph's Laplacian over its largest eigenvalue, [n, n], and its eigengap γ.

        Every edge has weight 1, and γ = λ₂/λ_max. For one worker these are 0 and 1.
        """
        if self.n == 1:
            return self.start.new_zeros(1, 1), 1.0
        laplacian = self.topology.with_rates([1.0] * len(self.topology.edges)).laplacian()
        eigenvalues = np.linalg.eigvalsh(laplacian)
        gap = min(1.0, float(eigenvalues[1] / eigenvalues[-1]))
        return self.start.new_tensor(laplacian / eigenvalues[-1]), gap


class Round(NamedTuple):
    """The workers' parameters after a round, and the costs since the start."""

    points: Tensor  # [n, d]; may change or be the same tensor in the next round
    gradients: float  # per worker
    messages: float  # in total


@runtime_checkable
class Method(Protocol):
    """A round-based method to minimise Σ_i f_i; its options are its fields."""

    @property
    def name(self) -> str:
        """The method's name in reports and configurations."""

    def rounds(self, problem: Problem) -> Iterator[Round]:
        """Yield the workers' parameters and total costs, initially and after every round.

        The iterator never ends.
        """


class RandomEdges:
    """Random edges of a graph: a Poisson process with total rate 1, and none for one worker."""

    def __init__(self, topology: Topology, seed: int) -> None:
        rates = np.asarray(topology.rates)
        self.probabilities = rates / rates.sum() if len(rates) else rates
        self.topology = topology.with_rates(list(self.probabilities))
        self._edges = np.asarray(topology.edges, dtype=np.int64).reshape(-1, 2)
        self._random = stream(seed, "edges")

    def draw(self, count: int) -> Ints:
        """Draw the next `count` edges, [count, 2]; the result is empty if there are no edges."""
        if not len(self._edges):
            return np.empty((0, 2), dtype=np.int64)
        chosen = self._random.choice(len(self._edges), count, p=self.probabilities)
        pairs: Ints = self._edges[chosen]
        return pairs

    def gaps(self, count: int) -> Floats:
        """Draw `count` exponential waiting times between edge activations."""
        return self._random.exponential(size=count)


def disjoint_batches(pairs: Ints) -> list[Ints]:
    """Split `pairs` [m, 2] into batches in which no worker occurs twice, as positions in `pairs`.

    Each worker's pairs stay in their order.
    """
    if not len(pairs):
        return []
    events = Events(np.zeros(len(pairs)), *pairs.T)
    batch = EventsByWorker(events, int(pairs.max()) + 1).batches()
    order = np.argsort(batch, kind="stable")
    return np.split(order, np.flatnonzero(np.diff(batch[order])) + 1)


@dataclass(frozen=True)
class Curve:
    """The gradients per worker, total messages and metrics of a run at each recorded round."""

    gradients: Floats
    messages: Floats
    measures: dict[str, Floats]
    points: Tensor  # [n, d], at the end


def follow(
    method: Method,
    problem: Problem,
    *,
    gradients: float | None = None,
    messages: float | None = None,
    until: Callable[[dict[str, float]], bool] | None = None,
    every: float = 0.0,
    on_progress: Callable[[Round], object] | None = None,
) -> Curve:
    """Run `method` until a budget is used up or `until(measures)` is true, and return its curve.

    `gradients`, `messages` and `every` are those of `rounds_to_record`. The measures are those of
    the objective, `consensus`, which is mean_i ‖x_i − x̄‖², and the `loss` at the last gradients if
    the objective gives one. `on_progress` is called with each round that is measured.

    Raises ConfigError if neither a budget nor `until` ends the run.
    """
    if gradients is None and until is None and (messages is None or problem.n == 1):
        raise ConfigError(
            f"the run of {method.name} would never end",
            remedy="give gradients=…, messages=… (of several workers) or until=…",
        )
    costs: list[tuple[float, float]] = []
    measured: list[dict[str, float]] = []
    rounds = rounds_to_record(
        method,
        problem,
        math.inf if gradients is None else gradients,
        every,
        messages=math.inf if messages is None else messages,
    )
    for latest in rounds:
        measures = problem.objective.measures(latest.points)
        measures = {**measures, "consensus": consensus_distance(latest.points)}
        if problem.loss is not None:
            measures["loss"] = problem.loss
        measured.append(measures)
        costs.append((latest.gradients, latest.messages))
        if on_progress is not None:
            on_progress(latest)
        if until is not None and until(measures):
            break
    names = dict.fromkeys(name for measures in measured for name in measures)
    columns = {
        name: np.array([measures.get(name, np.nan) for measures in measured]) for name in names
    }
    spent = np.array(costs, dtype=np.float64)
    return Curve(spent[:, 0], spent[:, 1], columns, latest.points.clone())


def rounds_to_record(
    method: Method,
    problem: Problem,
    gradients: float,
    every: float = 0.0,
    messages: float = math.inf,
) -> Iterator[Round]:
    """Run `method` until its budget is spent, and yield a round after each `every` gradients.

    These are the start, one round for each `every` gradients per worker, and the first round that
    has used up the budget: `gradients` per worker, or `messages` in total.

    Raises RuntimeFault in the round in which a worker's parameters are no longer finite.
    """
    next_record = -math.inf
    for number, latest in enumerate(method.rounds(problem)):
        finite = torch.isfinite(latest.points).all(dim=1)
        if not finite.all():
            raise RuntimeFault(
                f"{method.name}, round {number}: the parameters of worker "
                f"{int(finite.int().argmin())} are no longer finite. The method diverged; choose a "
                "smaller step"
            )
        finished = latest.gradients >= gradients or latest.messages >= messages
        if finished or latest.gradients >= next_record:
            next_record = latest.gradients + every
            yield latest
        if finished:
            return
