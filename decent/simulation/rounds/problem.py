"""The interface of round-based methods: `Problem`, `Method`, `Round`; and `follow`, which runs one.

A method is a generator whose local variables are the state of the algorithm. In each round every
worker takes one gradient and then communicates as the method defines, unless the method says
otherwise. Costs are counted in the same way for all methods:

    gradients   per worker: the mean over the n workers of the gradients each has taken; a dual
                gradient ∇f_i* counts as one gradient.
    messages    in total: exchanges over edges, with one vector each way on one edge. A vector sent
                one way counts ½. A mean over all n workers counts n − 1, up and down a tree.

Points are X [k, d], with a row for each of `problem.workers`: all n in a simulation, and one in a
real process. So a method reaches other workers only through its `Problem`. Rounds of mixing count
from 0.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import cached_property
from itertools import starmap
from typing import Any, NamedTuple, Protocol, runtime_checkable

import numpy as np
import torch
from numpy.typing import ArrayLike, NDArray
from torch import Tensor

from decent.errors import ConfigError, RuntimeFault
from decent.learning.local_optimizer import SGD, LocalOptimizer
from decent.learning.objective import Objective, consensus_distance
from decent.schedule import stream
from decent.simulation.ideal.batches import EventsByWorker
from decent.simulation.ideal.events import Events
from decent.simulation.rounds.channel import Channel, Ints, Matrix, check_messages
from decent.topology import Topology
from decent.topology.varying import Static, Varying

DualGradients = Callable[[Tensor, Tensor], Tensor]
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
    start: Tensor  # [k, d]
    optimizer: Callable[[], LocalOptimizer] | None = None
    loss: float | None = None
    """the mean loss at the last gradients, if the objective gives losses"""
    weights: Tensor | None = None
    """[n], the weight of each worker in a mean over all; by default all are equal"""
    channel: Channel = field(default_factory=lambda: Channel(0))
    """moves values between workers; by default all are in this process, and messages are free"""
    has_common_start: bool = False
    """whether all workers know that they start from the same parameters"""
    seed: int = 0
    """of the run"""

    def __post_init__(self) -> None:
        n = self.objective.n
        if not self.channel.n:
            self.channel = Channel(n)
        shape = len(self.channel.workers), self.objective.size
        if tuple(self.start.shape) != shape:
            raise ConfigError(
                f"start has shape {tuple(self.start.shape)}, but the objective needs {shape}",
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
        """The numbers of the workers of this process, in the order of their rows, [k]."""
        return torch.as_tensor(self.channel.workers, device=self.start.device)

    @property
    def is_static(self) -> bool:
        """Whether `mixing` is known to have the same matrix in every round."""
        return isinstance(self.mixing, Static)

    def gradient(self, points: Tensor, workers: Tensor | None = None) -> Tensor:
        """Return each worker's gradient at its row of `points`, by default for all workers."""
        if workers is None:
            self.channel.check_rows(points)
            workers = self.workers
        self.channel.count_steps(workers)
        inputs = points, workers, self.objective.draw(workers)
        tile = self.objective.tile if points.is_cpu else None
        tiles = zip(*(torch.split(each, tile or len(points)) for each in inputs), strict=True)
        gradients, losses = zip(*starmap(self.objective.gradients, tiles), strict=True)
        if losses[0] is not None:
            self.loss = float(torch.cat(losses).mean())
        return torch.cat(gradients)

    def mix(self, k: int, points: Tensor) -> Tensor:
        """Multiply the workers' parameters `points` by the gossip matrix of round `k`."""
        self.channel.check_rows(points)
        matrix = self._static_matrix if self.is_static else self.matrix(self.mixing.weights(k))
        return self.channel.mix(matrix, points)

    @cached_property
    def _static_matrix(self) -> Matrix:
        return self.matrix(self.mixing.weights(0))

    def matrix(self, values: Any) -> Matrix:
        """Return a matrix A over the workers, for `A @ points`: j sends to i if A_ij is not 0.

        `values` [n, n] are dense, or a sparse array of scipy, and the same in all processes.
        """
        return Matrix(values, self.channel)

    def send(self, matrix: Matrix, rows: Tensor) -> tuple[Tensor, Tensor]:
        """Compress `rows` to q with the run's codec or compressor. Return q and `matrix @ q`.

        It is up to the method to make up for what q lacks.
        """
        self.channel.check_rows(rows)
        return self.channel.send(matrix, rows)

    def ends(self, edges: ArrayLike) -> Tensor:
        """Return the row in `points` for each end of `edges` [m, 2] that is in this process."""
        return torch.as_tensor(self.channel.ends(self._as_edges(edges)), device=self.start.device)

    def swap(self, edges: ArrayLike, messages: Tensor) -> tuple[Tensor, Tensor]:
        """Send a message both ways over each of `edges` [m, 2], the same in all processes.

        `messages` has a row for each of `ends(edges)`. Returns these rows as the codec has rounded
        them, and what each end has received.
        """
        pairs = self._as_edges(edges)
        check_messages(messages, self.channel.ends(pairs))
        return self.channel.swap(pairs, messages)

    def _as_edges(self, edges: ArrayLike) -> Ints:
        pairs = np.asarray(edges, dtype=np.int64).reshape(-1, 2)
        if ((pairs < 0) | (pairs >= self.n) | (pairs == pairs[:, ::-1])).any():
            raise ConfigError(
                f"the method has an edge that does not join two of the workers 0 to {self.n - 1}",
                remedy="give pairs of different workers, such as [(0, 1), (2, 3)]",
            )
        return pairs

    def mean(self, points: Tensor, weighted: bool = True) -> Tensor:
        """Return the mean over all workers, [1, d]; by `weights` if it is `weighted`."""
        self.channel.check_rows(points)
        if self.weights is None or not weighted:
            return self.channel.mean(points, None)
        return self.channel.mean(points, self.weights / self.weights.sum())

    def mean_of_start(self, weighted: bool = True) -> Tensor:
        """Return the mean of the initial parameters, [1, d]. Nothing is sent if they are common."""
        return self.start[:1] if self.has_common_start else self.mean(self.start, weighted)

    def local(self, part: float = 1.0) -> LocalOptimizer:
        """Return a new optimizer for local steps: the problem's, or SGD with step `part`/L."""
        if self.optimizer is not None:
            return self.optimizer()
        return SGD(lr=part / self.constants("a local step", "give an optimizer")[1])

    def local_step(self, optimizer: LocalOptimizer, points: Tensor) -> Tensor:
        """Take one gradient at each worker's point and return the optimizer's steps, [k, d]."""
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

        def counted(duals: Tensor, workers: Tensor) -> Tensor:
            self.channel.count_steps(workers)
            return found(duals, workers)

        return counted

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

    points: Tensor  # [k, d]; may change or be the same tensor in the next round
    gradients: float  # per worker
    messages: float = math.nan  # in total; if they are left out, decent counts what was sent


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


def check_option(name: str, value: float, is_valid: bool, rule: str) -> None:
    """Raise ConfigError unless an option of a method `is_valid`, which `rule` puts in words."""
    if not is_valid:
        raise ConfigError(f"method.{name} = {value} is not possible", remedy=f"make it {rule}")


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
    channel = problem.channel
    exchanges_before = channel.exchanges
    for number, latest in enumerate(method.rounds(problem)):
        channel.begin_round()
        channel.check_rows(latest.points)
        if math.isnan(latest.messages):
            latest = latest._replace(messages=channel.exchanges - exchanges_before)
        finite = latest.points.sum(dim=1).isfinite()
        if not finite.all():
            raise RuntimeFault(
                f"{method.name}, round {number}: the parameters of worker "
                f"{int(problem.workers[~finite][0])} are no longer finite. The method diverged; "
                "choose a smaller step"
            )
        finished = latest.gradients >= gradients or latest.messages >= messages
        if finished or latest.gradients >= next_record:
            next_record = latest.gradients + every
            yield latest
        if finished:
            return
