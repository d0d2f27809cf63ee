"""Tasks whose model is a single vector: convex problems, and consensus without any loss.

Convex problems f_1 … f_n have known curvature and a known optimum, in double precision.

    F(x) = (1/n) Σ_i f_i(x)         x* = argmin F         x [d]
    μ I ≼ ∇²f_i(x) ≼ L I            for every worker i and every x
    ∇f_i*(y) = argmax_x ⟨x, y⟩ − f_i(x)                   the x at which ∇f_i(x) = y

`Convex` is the problem for all workers at once. `ConvexTask` makes a task of it: the model is the
vector x, and a worker's data are one sample, its whole design A_i [m, d] and targets b_i [m]. So a
batch of any size gives the exact ∇f_i, and plain SGD takes the steps of the theory.
"""

from abc import ABC, abstractmethod
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar, Literal

import numpy as np
import torch
from numpy.typing import ArrayLike, NDArray
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from decent.errors import TaskError
from decent.inputs.numbers import Count
from decent.learning.objective import Objective
from decent.learning.task import Options, check_worker
from decent.model.vector import to_vector
from decent.schedule import stream
from decent.tasks.convex_files import read_samples

DTYPE = torch.float64

Local = tuple[NDArray[np.float64], NDArray[np.float64]]


class Convex(Objective):
    """μ-strongly convex and L-smooth functions f_i, with the optimum x* [d] of their mean F and its
    value F(x*)."""

    mu: float
    L: float
    optimum: Tensor
    optimal_value: float
    dtype = DTYPE

    @abstractmethod
    def values(self, points: Tensor) -> Tensor:
        """Return the mean objective of all workers at each row of `points` [k, d]."""

    @abstractmethod
    def dual_gradients(self, y: Tensor, workers: Tensor) -> Tensor:
        """Return a new tensor [k, d]: the gradients of the workers' convex conjugates at `y`."""

    def gaps(self, points: Tensor) -> Tensor:
        """Return the optimality gap F(x) − F(x*) ≥ 0 at each row of `points` [k, d]."""
        return (self.values(points) - self.optimal_value).clamp_(min=0)

    def measures(self, points: Tensor) -> dict[str, float]:
        """Return the mean squared distance to the optimum, and the mean optimality gap."""
        distance = (points - self.optimum).square().sum(1).mean()
        return {"distance": float(distance), "gap": float(self.gaps(points).mean())}


class Point(nn.Module):
    """A linear model with weights x [d], initially N(0, I) or zeros: maps A […, m, d] to A x."""

    def __init__(self, size: int, start: str = "normal", dtype: torch.dtype = DTYPE) -> None:
        super().__init__()
        zeros = torch.zeros(size, dtype=dtype)
        self.x = nn.Parameter(torch.randn_like(zeros) if start == "normal" else zeros)

    def forward(self, designs: Tensor) -> Tensor:
        return designs @ self.x


class ConvexTask(Options, ABC):
    """Base class of tasks with f_i(x) = (1/m) Σ_j misfit(a_ij·x, b_ij) + (l2/2)‖x‖².

    A task adds the misfit, and random data. The rows of a `file` replace these.
    """

    name: ClassVar[str]
    samples: int
    features: int
    l2: float
    start: Literal["normal", "zeros"]
    seed: int
    file: str = ""

    _workers = 0  # set by the first call of data() or objective()
    _problem: Convex | None = None

    @abstractmethod
    def local(self, worker: int) -> Local:
        """Return a worker's design matrix [m, d] and targets [m], for any number of workers."""

    @abstractmethod
    def misfit(self, predictions: Tensor, targets: Tensor) -> Tensor:
        """Return the mean loss of `predictions` against `targets`, without the ℓ2 penalty."""

    @abstractmethod
    def problem(self, designs: NDArray[np.float64], targets: NDArray[np.float64]) -> Convex:
        """Build the convex problem from all design matrices [n, m, d] and `targets` [n, m]."""

    def as_targets(self, values: NDArray[np.float64]) -> NDArray[np.float64]:
        """Return the targets for which the `values` in a file stand."""
        return values

    @cached_property
    def _rows(self) -> Local:
        design, values = read_samples(Path(self.file))
        order = stream(self.seed, "rows").permutation(len(values))
        return design[order], self.as_targets(values)[order]

    def _shard(self, worker: int) -> Local:
        """Return a worker's data. A row of zeros, which has no gradient, fills a short shard."""
        if not self.file:
            return self.local(worker)
        design, targets = (each[worker :: self._workers] for each in self._rows)
        missing = -(-len(self._rows[1]) // self._workers) - len(targets)
        return np.pad(design, [(0, missing), (0, 0)]), np.append(targets, [1.0] * missing)

    @property
    def penalty(self) -> float:
        """`l2`, lowered as the rows of zeros lower the misfit, so that the optimum stays."""
        rows = len(self._rows[1]) if self.file else self._workers
        return self.l2 * (rows / (rows + -rows % self._workers)) if self._workers else self.l2

    def objective(self, workers: int) -> Convex:
        """Return the convex problem for this number of workers; the latest one is cached."""
        if workers < 1:
            raise TaskError(f"workers = {workers} is less than 1")
        self._workers = workers
        if self._problem is None or self._problem.n != workers:
            designs, targets = zip(*map(self._shard, range(workers)), strict=True)
            self._problem = self.problem(np.stack(designs), np.stack(targets))
        return self._problem

    def model(self) -> nn.Module:
        return Point(self._rows[0].shape[1] if self.file else self.features, self.start)

    def data(self, worker: int, workers: int) -> TensorDataset:
        check_worker(worker, workers)
        self._workers = workers
        return TensorDataset(*(torch.from_numpy(each)[None] for each in self._shard(worker)))

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x = next(model.parameters())
        designs, targets = (each.to(x.device) for each in batch)
        return self.misfit(model(designs), targets) + self.penalty / 2 * x.square().sum()

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        return self._solved_objective().measures(torch.from_numpy(to_vector(model))[None])

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Return plain SGD with the step size 1/(4L) that DADAO assumes for an L-smooth loss."""
        return torch.optim.SGD(model.parameters(), lr=1 / (4 * self._solved_objective().L))

    def _solved_objective(self) -> Convex:
        if not self._workers:
            raise TaskError(
                f"task {self.name!r} does not know how many workers there are",
                remedy="call data(worker, workers) or objective(workers) first",
            )
        return self.objective(self._workers)


def check_finite(what: str, values: Tensor) -> None:
    """Raise TaskError if `values` [n, rows, …] of n workers hold NaN or infinity."""
    finite = values.isfinite().reshape(*values.shape[:2], -1).all(2)
    if not bool(finite.all()):
        worker, row = (~finite).nonzero()[0].tolist()
        raise TaskError(
            f"{what} of worker {worker}, row {row}, holds NaN or infinity",
            remedy="check the file or the code from which the data come",
        )


def check_local_data(
    designs: ArrayLike | Tensor, targets: ArrayLike | Tensor
) -> tuple[Tensor, Tensor]:
    """Return `designs` [n, m, d] and `targets` [n, m] in double precision.

    Raises TaskError if they cannot be the data of n workers.
    """
    A, b = (torch.as_tensor(each, dtype=DTYPE) for each in (designs, targets))
    if A.ndim != 3 or b.shape != A.shape[:2] or not A.numel():
        raise TaskError(
            f"designs of shape {tuple(A.shape)} do not match targets of shape {tuple(b.shape)}",
            remedy="use shapes [workers, samples, features] and [workers, samples], without zeros",
        )
    check_finite("the design", A)
    check_finite("the targets", b)
    return A, b


# consensus


class ZeroObjective(Objective):
    """f_i = 0 for `n` workers and vectors of length `size`: all gradients are 0."""

    without_gradients = True

    def __init__(self, n: int, size: int, dtype: torch.dtype) -> None:
        self.n = n
        self.size = size
        self.dtype = dtype

    def gradients(self, points: Tensor, workers: Tensor, drawn: Tensor) -> tuple[Tensor, None]:
        return torch.zeros_like(points), None


@dataclass(eq=False)
class Consensus(Options):
    """Random vectors that converge to their mean by exchanges alone; there is nothing to learn.

    With `init = "own"`, worker i starts from x_i ~ N(0, I) [size]. A real run takes steps with
    gradient 0, as many as configured; the batched engine takes none. The engines measure the
    consensus distance (1/n) Σ_i ‖x_i − x̄‖². A single model only knows its mean square, which is 1
    at the start and about 1/n when n workers agree.
    """

    size: Count = 1000
    dtype: Literal["float32", "float64"] = "float64"

    name: ClassVar[str] = "consensus"

    def objective(self, workers: int) -> ZeroObjective:
        return ZeroObjective(workers, self.size, getattr(torch, self.dtype))

    def model(self) -> nn.Module:
        return Point(self.size, dtype=getattr(torch, self.dtype))

    def data(self, worker: int, workers: int) -> TensorDataset:
        check_worker(worker, workers)
        return TensorDataset(torch.zeros(1))

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return 0 * next(model.parameters()).sum()

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        return {"mean_square": float(next(model.parameters()).detach().square().mean())}
