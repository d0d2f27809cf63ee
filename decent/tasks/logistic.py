"""Logistic regression with an ℓ2 penalty: convex, not quadratic, solved by Newton's method.

    f_i(x) = (1/m) Σ_j log(1 + exp(−z_ij·x)) + (l2/2)‖x‖²,    z_ij = b_ij a_ij,  b_ij = ±1
    ∇f_i(x) = l2 x − (1/m) Σ_j σ(−z_ij·x) z_ij
    ∇²f_i(x) = l2 I + (1/m) Σ_j σ(z_ij·x) σ(−z_ij·x) z_ij z_ijᵀ
    μ = l2,    L = l2 + max_i λ_max(A_iᵀA_i)/(4m)

Each worker's data are two clouds around opposite points ±v_i, similar to those of
sklearn.datasets.make_classification: labels ±1 are equally likely, a_ij = b_ij v_i + N(0, I), and

    v_i = v + spread·N(0, I),    v a random corner of {−1, 1}ᵈ, the same for all

l2 = 1 is that of the published DADAO code (Nabli & Oyallon, ICML 2023).
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import ClassVar, Literal

import numpy as np
import torch
from numpy.typing import ArrayLike, NDArray
from torch import Tensor
from torch.nn.functional import logsigmoid

from decent.errors import TaskError
from decent.inputs.numbers import Amount, Count, Positive
from decent.schedule import stream
from decent.tasks.convex import DTYPE, Convex, ConvexTask, Local, check_local_data

MAX_VALUES = 1 << 22
"""values of an intermediate tensor, at most: 32 MiB"""
ROUNDS = 100
"""iterations of Newton's method, at most; about ten are needed"""

Slope = Callable[[Tensor], tuple[Tensor, Tensor]]
"""returns gradients [k, d] and Hessians [k, d, d] at points [k, d]"""


class LogisticObjective(Convex):
    """Logistic regression on given data: `designs` A [n, m, d], `labels` b [n, m] of ±1.

    `values` uses all samples of all workers for each point, so measures cost O(n² m d).
    """

    def __init__(
        self, designs: ArrayLike | Tensor, labels: ArrayLike | Tensor, l2: float = 1.0
    ) -> None:
        if not 0 < l2 < math.inf:
            raise TaskError(f"l2 = {l2} is not a finite number above 0")
        A, b = check_local_data(designs, labels)
        for worker, row in (b.abs() != 1).nonzero().tolist():
            raise TaskError(
                f"label {b[worker, row]} of worker {worker}, row {row}, is neither -1 nor 1"
            )
        self.n, self._samples, self.size = A.shape
        self._signed = A * b[:, :, None]
        steepest = float(torch.linalg.eigvalsh(A.mT @ A).max()) / (4 * self._samples)
        self._l2 = l2
        self.mu = l2
        self.L = l2 + steepest
        everyone = self._signed.reshape(1, -1, self.size)
        start = torch.zeros(1, self.size, dtype=DTYPE)
        self.optimum = newton(partial(_gradients_and_hessians, everyone, l2), start)[0]
        self.optimal_value = float(self.values(self.optimum[None]))

    def gradients(self, points: Tensor, workers: Tensor, drawn: Tensor) -> tuple[Tensor, None]:
        batches = self._split_into_batches(points, workers)
        return torch.cat([_gradient(self._signed[i], x, self._l2) for x, i in batches]), None

    def dual_gradients(self, y: Tensor, workers: Tensor) -> Tensor:
        found = []
        for batch, i in self._split_into_batches(y, workers):
            slope = partial(_gradients_and_hessians, self._signed[i], self._l2)
            found.append(newton(slope, self.optimum.expand_as(batch), batch))
        return torch.cat(found)

    def values(self, points: Tensor) -> Tensor:
        everyone = self._signed.reshape(-1, self.size).T
        batches = torch.split(points, self._points_per_batch(self.n * self._samples))
        losses = torch.cat([-logsigmoid(x @ everyone).mean(1) for x in batches])
        return losses + self._l2 / 2 * points.square().sum(1)

    def _split_into_batches(
        self, points: Tensor, workers: Tensor
    ) -> Iterator[tuple[Tensor, Tensor]]:
        rows = self._points_per_batch(self._samples)
        return zip(torch.split(points, rows), torch.split(workers, rows), strict=True)

    def _points_per_batch(self, samples: int) -> int:
        """Return how many points to process at once, each with `samples` of its own."""
        return max(1, MAX_VALUES // (samples * self.size))


@dataclass(eq=False)
class Logistic(ConvexTask):
    """Logistic regression with an ℓ2 penalty, convex; on random data, or a LIBSVM or CSV file."""

    samples: Count = 100
    features: Count = 5
    spread: Amount = 1.0
    l2: Positive = 1.0
    start: Literal["normal", "zeros"] = "normal"
    seed: int = 0
    file: str = ""

    name: ClassVar[str] = "logistic"

    def local(self, worker: int) -> Local:
        corner = stream(self.seed, "logistic", "corner").choice([-1.0, 1.0], self.features)
        rng = stream(self.seed, "logistic", worker)
        centre = corner + self.spread * rng.standard_normal(self.features)
        labels = rng.choice(np.array([-1.0, 1.0]), self.samples)
        noise = rng.standard_normal((self.samples, self.features))
        return labels[:, None] * centre + noise, labels

    def as_targets(self, values: NDArray[np.float64]) -> NDArray[np.float64]:
        classes = np.unique(values)
        if len(classes) != 2:
            raise TaskError(
                f"{self.file} has {len(classes)} different labels, but logistic needs two",
                remedy="keep two classes, or use the task ridge",
            )
        return np.where(values == classes[1], 1.0, -1.0)

    def misfit(self, predictions: Tensor, targets: Tensor) -> Tensor:
        return -logsigmoid(targets * predictions).mean()

    def problem(
        self, designs: NDArray[np.float64], targets: NDArray[np.float64]
    ) -> LogisticObjective:
        return LogisticObjective(designs, targets, self.penalty)


def newton(slope: Slope, start: Tensor, gradient: Tensor | float = 0.0) -> Tensor:
    """Solve ∇f(x) = `gradient` by Newton's method, for k problems at once; return x [k, d].

    `slope(x)` returns g [k, d] and its Jacobian H [k, d, d]. A step is H⁻¹ (g − wanted), and is
    halved while ‖g − wanted‖ would not decrease. Iteration ends when steps are below the rounding
    of x.
    """
    x, share = start, torch.ones_like(start[:, :1])
    g, H = slope(x)
    g = g - gradient
    eps = torch.finfo(x.dtype).eps
    for _ in range(ROUNDS):
        step = share * torch.linalg.solve(H, g)
        if bool((step.norm(dim=1) <= eps * x.norm(dim=1)).all()):
            break
        there = x - step
        g_there, H_there = slope(there)
        g_there = g_there - gradient
        better = g_there.norm(dim=1, keepdim=True) < g.norm(dim=1, keepdim=True)
        x, g = torch.where(better, there, x), torch.where(better, g_there, g)
        H = torch.where(better[:, :, None], H_there, H)
        share = torch.where(better, torch.ones_like(share), share / 2)
    return x


def _gradient(signed: Tensor, x: Tensor, l2: float) -> Tensor:
    """Return the logistic loss's gradients at `x` [k, d]; `signed` is label·features [k, m, d]."""
    pull = torch.sigmoid(-(signed @ x[:, :, None]))
    return l2 * x - (signed.mT @ pull)[:, :, 0] / signed.shape[1]


def _gradients_and_hessians(signed: Tensor, l2: float, x: Tensor) -> tuple[Tensor, Tensor]:
    """Return gradients [k, d] and Hessians [k, d, d] at rows `x` [k, d]."""
    odds = torch.sigmoid(signed @ x[:, :, None])
    hessian = signed.mT @ (odds * (1 - odds) * signed) / signed.shape[1]
    hessian.diagonal(dim1=1, dim2=2).add_(l2)
    return _gradient(signed, x, l2), hessian
