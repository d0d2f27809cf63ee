"""Scale up learning rates during optimizer steps, for workers that average continuously.

`worker.continuous.step_size` computes the factor. The script and its schedulers never see it: the
rates are restored when a step ends.
"""

import math
import re
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from decent.schedule import Continuous, Schedule
from decent.worker.continuous.drift import LR_FACTOR

NORMALISED = re.compile("Adam|Muon|Lion|RMSprop|Adafactor")
"""names of optimizers whose steps do not grow with the gradient, so that they cannot explode"""
SELF_TUNING = re.compile("Adapt|Prodigy|Free")
"""names of their variants that find a step size themselves"""
DECOUPLED = re.compile("AdamW|Muon|Lion|Adafactor")
"""names of optimizers with decoupled weight decay"""
FADING = 10.0
"""a raised rate exceeds the script's highest one by at most this, times the share of the run that
is left. So it comes down in the end, also if the script's rate is constant"""


def joint_lr_scaling_power(schedule: Schedule, optimizers: Sequence[Optimizer]) -> float:
    """Return how strongly these optimizers' learning rates may be scaled up, from 0 to 1.

    Plain SGD gets 0, because its best rate is often near the one at which it diverges. So does
    a rate in a tensor: its steps may be replays of a CUDA graph, which would keep one factor.
    """
    rates = [group.get("lr") for each in optimizers for group in each.param_groups]
    has_tensor = any(isinstance(each, Tensor) for each in rates)
    if isinstance(schedule, Continuous) and schedule.scale_lr and not has_tensor:
        return min(map(lr_scaling_power, optimizers))
    return 0.0


def lr_scaling_power(optimizer: Optimizer) -> float:
    """Return the strength of learning-rate scaling: Adam-like 1, momentum SGD 0.5, others 0."""
    groups = optimizer.param_groups
    names = " ".join(kind.__name__ for kind in type(optimizer).__mro__)
    has_rates = all(isinstance(each.get("lr"), float | Tensor) for each in groups)
    if SELF_TUNING.search(names) or not has_rates:
        return 0.0
    if NORMALISED.search(names):
        return 1.0
    is_sgd = isinstance(optimizer, torch.optim.SGD)
    return 0.5 if is_sgd and all(each["momentum"] >= 0.5 for each in groups) else 0.0


def describe(optimizers: Sequence[Optimizer], power: float, largest: float) -> str:
    """Describe for the log whether the learning rate is scaled up, and by how much at most."""
    names = " and ".join(dict.fromkeys(type(each).__name__ for each in optimizers))
    if not power:
        return (
            f"the learning rate of {names} stays as it is; with more workers a higher one may help"
        )
    return (
        f"the learning rate of {names} is raised up to {largest:.2g} times, as far as the "
        "workers' steps differ by noise (--set schedule.scale_lr=false keeps it)"
    )


class ScaledRates:
    """Multiplies the learning rates of `optimizers` by `factor` in each of their steps.

    `progress` returns the share of the planned steps that is done, or None without a plan. With
    `keeps_decay`, a weight decay that is proportional to the rate stays as strong as it was.
    """

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        progress: Callable[[], float | None] = lambda: None,
        keeps_decay: bool = False,
    ) -> None:
        self.factor = 1.0
        self.pace = 1.0
        """the share of the ticks in which a site makes a step (see `worker.lockstep`)"""
        self._limit = math.inf  # of a rate, as a multiple of the script's highest one
        self._power = min(map(lr_scaling_power, optimizers), default=0.0) or 1.0
        self._progress = progress
        self._highest: dict[int, float] = {}  # rate of the script, by the id of a group
        self._keeps_decay = keeps_decay
        self._rates: list[tuple[dict[str, Any], dict[str, Any]]] = []  # groups, and their values
        self._depth = 0  # one optimizer may call the step of another
        self._handles = []
        for optimizer in optimizers:
            self._handles.append(optimizer.register_step_pre_hook(self._before_step))
            self._handles.append(optimizer.register_step_post_hook(self._after_step))

    def set_factor(self, factor: float, further: float = 1.0) -> None:
        """Set the method's `factor` for the following steps, and a `further` one of the caller.

        Call it between two steps. A `factor` below 1 comes from the correction of drift, under
        which the common model makes at most the script's longest steps; with SGD half of them.
        """
        self._restore_rates()  # if the last step has raised an error
        self.factor = factor * further
        self._limit = LR_FACTOR * self._power * further if factor < 1 else math.inf

    def close(self) -> None:
        """Restore the learning rates, and remove the hooks from the optimizers."""
        self._restore_rates()
        while self._handles:
            self._handles.pop().remove()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _before_step(self, optimizer: Optimizer, *_: Any) -> None:
        self._depth += 1
        for group in optimizer.param_groups:
            is_changed = any(group is changed for changed, _ in self._rates)
            if not is_changed and (changes := self._changes(optimizer, group)):
                self._rates.append((group, {name: group[name] for name in changes}))
                group.update(changes)

    def _changes(self, optimizer: Optimizer, group: dict[str, Any]) -> dict[str, Any]:
        changes: dict[str, Any] = {}
        if self.factor != 1:
            changes["lr"] = self._scaled_learning_rate(group)
            if self._keeps_decay and self.factor and has_decoupled_weight_decay(optimizer, group):
                changes["weight_decay"] = group["weight_decay"] / self.factor
        if self.pace < 1:
            changes |= _shorter_momentum(optimizer, group | changes, 1 / self.pace)
        return changes

    def _scaled_learning_rate(self, group: dict[str, Any]) -> float | Tensor:
        rate: float | Tensor = group["lr"]
        if isinstance(rate, Tensor):  # to compare it would wait for a GPU
            return rate * self.factor
        highest = self._highest[id(group)] = max(rate, self._highest.get(id(group), 0.0))
        done = self._progress()
        fading = math.inf if done is None else 1 + FADING * max(0.0, 1 - done)
        return min(rate * self.factor, highest * min(fading, self._limit)) if highest else 0.0

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _after_step(self, *_: Any) -> None:
        self._depth -= 1
        if not self._depth:
            self._restore_rates()

    def _restore_rates(self) -> None:
        self._depth = 0
        while self._rates:
            group, values = self._rates.pop()
            group.update(values)


def _shorter_momentum(optimizer: Optimizer, group: dict[str, Any], ticks: float) -> dict[str, Any]:
    """Return the settings with which a momentum fades in one step as it would in so many `ticks`.

    Otherwise a small site would go on pushing in a direction long after the others have turned.
    """
    is_adam = "Adam" in type(optimizer).__name__ and lr_scaling_power(optimizer) == 1
    if is_adam and "betas" in group:
        first, *others = group["betas"]
        return {"betas": (first**ticks, *others)}
    if isinstance(optimizer, torch.optim.SGD | torch.optim.RMSprop) and 0 < group["momentum"] < 1:
        momentum = max(group["momentum"] ** ticks, 1e-6)  # with 0, torch would skip its buffer
        return {"momentum": momentum, "lr": group["lr"] * (1 - momentum) / (1 - group["momentum"])}
    return {}


def has_decoupled_weight_decay(optimizer: Optimizer, group: dict[str, Any]) -> bool:
    """Return whether the parameter group uses decoupled weight decay, as AdamW does."""
    is_decoupled = group.get("decoupled_weight_decay", DECOUPLED.search(type(optimizer).__name__))
    return bool(is_decoupled and group.get("weight_decay"))
