"""SGD, Adam and AdamW for many workers at once, each with its own optimizer state.

They take rows [k, d], one for each of k workers:

    SGD      b ← μ b + g,  Δ = −lr (g + μ b if nesterov else b)         (torch.optim.SGD)
    Adam(W)  m ← β₁ m + (1 − β₁) g,  v ← β₂ v + (1 − β₂) g²,
             Δ = −lr · m/(1 − β₁ᵗ) / (√(v/(1 − β₂ᵗ)) + ε)               (Kingma & Ba; torch.optim)

Weight decay adds λx to g, or −lr·λ·x to Δ where it is decoupled (AdamW). `make_local_optimizer`
reads the constants from an optimizer of torch, so a task describes its optimizer only once.
"""

import math
from abc import ABC, abstractmethod
from dataclasses import dataclass, field, fields

import torch
from torch import Tensor

from decent.errors import ConfigError
from decent.learning.recipe import Recipe, learning_rate_factor
from decent.model.devices import most_precise_dtype


@dataclass
class LocalOptimizer(ABC):
    """An optimizer for many simulated workers at once: turns gradients into parameter updates."""

    state: dict[str, Tensor] = field(default_factory=dict, init=False)
    """the state of all workers, to be saved in checkpoints; steps change these tensors in place"""

    @abstractmethod
    def displacement(self, gradients: Tensor, workers: Tensor, points: Tensor) -> Tensor:
        """Return the parameter updates [k, d] of k different `workers`.

        `gradients` and `points`, the parameters, are [k, d]. The gradients may be overwritten.
        """

    def step(self, points: Tensor, gradients: Tensor, workers: Tensor) -> None:
        """Take an optimizer step on the parameters `points`, in place."""
        points += self.displacement(gradients, workers, points)


@dataclass
class SGD(LocalOptimizer):
    """SGD. With momentum, its state is one vector for each worker."""

    lr: float
    momentum: float = 0.0
    nesterov: bool = False
    weight_decay: float = 0.0

    def allocate(self, workers: int, like: Tensor) -> None:
        """Create the state of all `workers`, with the row length and dtype of `like` [·, d]."""
        if self.momentum:
            self.state["velocity"] = like.new_zeros(workers, like.shape[1])

    def displacement(self, gradients: Tensor, workers: Tensor, points: Tensor) -> Tensor:
        if self.weight_decay:
            gradients.add_(points, alpha=self.weight_decay)
        if not self.state:
            return gradients.mul_(-self.lr)
        velocities = self.state["velocity"]
        velocity = velocities.index_select(0, workers).mul_(self.momentum).add_(gradients)
        velocities.index_copy_(0, workers, velocity)
        if self.nesterov:
            return gradients.add_(velocity, alpha=self.momentum).mul_(-self.lr)
        return velocity.mul_(-self.lr)

    def step(self, points: Tensor, gradients: Tensor, workers: Tensor) -> None:
        if self.state or self.weight_decay:
            super().step(points, gradients, workers)
        else:
            points.add_(gradients, alpha=-self.lr)


@dataclass
class Adam(LocalOptimizer):
    """Adam; with decoupled weight decay it is AdamW."""

    lr: float
    betas: tuple[float, float] = (0.9, 0.999)
    eps: float = 1e-8
    weight_decay: float = 0.0
    decoupled_weight_decay: bool = False

    def allocate(self, workers: int, like: Tensor) -> None:
        """Create the state of all `workers`, with the row length and dtype of `like` [·, d]."""
        m, v = like.new_zeros(2, workers, like.shape[1])
        steps = torch.zeros(workers, dtype=torch.int64, device=like.device)
        self.state |= {"m": m, "v": v, "steps": steps}

    def displacement(self, gradients: Tensor, workers: Tensor, points: Tensor) -> Tensor:
        if self.weight_decay and not self.decoupled_weight_decay:
            gradients.add_(points, alpha=self.weight_decay)
        beta_1, beta_2 = self.betas
        m, v, steps = (rows.index_select(0, workers) for rows in self.state.values())
        m.lerp_(gradients, 1 - beta_1)
        v.mul_(beta_2).addcmul_(gradients, gradients, value=1 - beta_2)
        steps += 1
        for rows, new in zip(self.state.values(), (m, v, steps), strict=True):
            rows.index_copy_(0, workers, new)
        t = steps.to(most_precise_dtype(steps.device))[:, None]
        scale: Tensor = -self.lr / (1 - beta_1**t)
        correction: Tensor = 1 - beta_2**t
        moved: Tensor = m.div_(v.div_(correction.to(v.dtype)).sqrt_().add_(self.eps))
        moved = moved.mul_(scale.to(m.dtype))
        if self.weight_decay and self.decoupled_weight_decay:
            moved = moved.add_(points, alpha=-self.lr * self.weight_decay)
        return moved


class ScheduledOptimizer(LocalOptimizer):
    """Applies a recipe's learning-rate schedule and gradient clipping to another `optimizer`.

    Each worker is at its own step of the schedule. The displacement of every optimizer here is
    proportional to its learning rate, so it can be scaled afterwards.
    """

    def __init__(
        self, optimizer: LocalOptimizer, recipe: Recipe, workers: int, like: Tensor
    ) -> None:
        self.optimizer = optimizer
        self.recipe = recipe
        factors = [learning_rate_factor(step, recipe) for step in range(recipe.steps)]
        self._factors = like.new_tensor(factors)
        self._steps = torch.zeros(workers, dtype=torch.int64, device=like.device)
        self.state = optimizer.state | {"taken": self._steps}

    def displacement(self, gradients: Tensor, workers: Tensor, points: Tensor) -> Tensor:
        if math.isfinite(self.recipe.clip):
            norms = gradients.norm(dim=1, keepdim=True)
            gradients.mul_((self.recipe.clip / norms).clamp(max=1))
        steps = self._steps[workers].clamp(max=len(self._factors) - 1)
        self._steps[workers] += 1
        moved = self.optimizer.displacement(gradients, workers, points)
        return moved.mul_(self._factors[steps, None])


SUPPORTED: dict[type, type[SGD | Adam]] = {
    torch.optim.SGD: SGD,
    torch.optim.Adam: Adam,
    torch.optim.AdamW: Adam,
}
UNSUPPORTED_OPTIONS = ("amsgrad", "maximize", "dampening")


def make_local_optimizer(
    optimizer: torch.optim.Optimizer, workers: int, like: Tensor, recipe: Recipe | None = None
) -> LocalOptimizer:
    """Return a batched optimizer for `workers` workers, with the hyperparameters of `optimizer`.

    The workers' parameters are rows like those of `like` [·, d]. A `recipe` adds its learning-rate
    schedule and gradient clipping. Raises ConfigError for optimizers other than SGD, Adam and
    AdamW, and for several parameter groups.
    """
    if recipe is not None:
        if recipe.precision != "float32":
            raise ConfigError(
                f"optimizer.precision = {recipe.precision!r} is not supported if all workers are "
                "simulated on one tensor",
                remedy='use "float32", or method = "network"',
            )
        inner = make_local_optimizer(optimizer, workers, like)
        return ScheduledOptimizer(inner, recipe, workers, like)
    _check_supported(optimizer)
    options = optimizer.param_groups[0]
    kind = SUPPORTED[type(optimizer)]
    accepted = {option.name for option in fields(kind) if option.init}
    found = kind(**{name: options[name] for name in accepted & options.keys()})
    found.allocate(workers, like)
    return found


def _check_supported(optimizer: torch.optim.Optimizer) -> None:
    """Raise ConfigError if `optimizer` has no batched implementation."""
    name = type(optimizer).__name__
    groups = optimizer.param_groups
    used = [option for option in UNSUPPORTED_OPTIONS if groups[0].get(option)]
    if len(groups) != 1:
        problem = f"an optimizer with {len(groups)} parameter groups"
    elif used:
        problem = f"{name} with {used[0]} = {groups[0][used[0]]}"
    elif type(optimizer) not in SUPPORTED:
        problem = f"optimizer {name}"
    else:
        return
    raise ConfigError(
        f"{problem} is not supported if all workers are simulated on one tensor",
        remedy="use SGD, Adam or AdamW with one group of parameters, or any optimizer with "
        'method = "network"',
    )
