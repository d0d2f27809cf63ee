"""Give the adaptive optimizers of all sites about the same second moment.

Adam divides a gradient by the root of its own mean square v. A site that lacks a class has small
gradients for it, and yet makes full steps against it, so it outvotes the site that has the class.
With a common v, the mean of the sites' steps is the step of their mean gradient.

Now and then each site tells the means of the rows and columns of its v, in a byte each. A site with
the share p of the samples finds the factors s that give its v the weighted means of all sites, and
divides each finished step by √max(s, p). The optimizer's state stays as it is.

Between two tellings, the others' moments of a tensor are taken to grow and shrink like the own.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from decent.learning.scaled_rates import has_decoupled_weight_decay
from decent.learning.site_statistics import SiteStatistics

TOPIC = "second moments"
EVERY = 50
"""The steps between two tellings double, up to this number."""
MAX_GAP = 20
"""The bytes that a site sends between two tellings double too, up to this multiple of one."""
PER_OCTAVE, ONE = 3, 180
"""A moment v is told as the byte ONE + PER_OCTAVE·log₂ v."""
TINY, MAX_SCALE = 1e-30, 1e12

Group = dict[str, Any]


class SharedMoments:
    """Rescales the steps of `optimizers`. Create it before `ScaledRates`, to see the true rates."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        # A wrapper has the state of the optimizer in it.
        self._optimizers = [*{id(each.state): each for each in optimizers}.values()]
        self._steps = 0
        self._due_step = 1
        self._told_bytes = 0.0  # that were sent at the latest telling
        self._told: list[Tensor] = []  # the parameters of that telling
        self._heard: list[Tensor] = []
        self._own_weight = 1.0
        self._others: dict[Tensor, Tensor] = {}
        """by parameter, the weighted sum of the others' means, as a multiple of the own mean"""
        self._before: dict[Tensor, Tensor] = {}  # the parameters, where a step cannot be recomputed
        self._handles = []
        for optimizer in self._optimizers:
            self._handles.append(optimizer.register_step_pre_hook(self._before_step))
            self._handles.append(optimizer.register_step_post_hook(self._after_step))

    def close(self) -> None:
        """Remove the hooks from the optimizers."""
        while self._handles:
            self._handles.pop().remove()

    @torch.no_grad()
    def exchange(self, statistics: SiteStatistics, weight: float, sent_bytes: float) -> None:
        """Tell the own moments if that is due, and take in the others'. Call it after each step.

        `weight` follows this site's samples. It has sent `sent_bytes` so far, for each other site.
        """
        self._steps += 1
        if self._steps >= self._due_step:
            size = sum(_count_of_means(each) for _, _, each in self._trained())
            if sent_bytes >= self._told_bytes + min(self._told_bytes + size, MAX_GAP * size):
                self._due_step = self._steps + min(self._steps, EVERY)
                self._told_bytes = sent_bytes
                self._tell(statistics, weight)
        told = statistics.latest(TOPIC)
        heard = [each.values for each in told.values()]
        if [*map(id, heard)] == [*map(id, self._heard)] or len(told) < 2:
            return
        self._heard = heard
        total = sum(each.weight for each in told.values())
        own = told.pop(statistics.me)
        self._own_weight = own.weight / total
        others = sum(each.weight / total * _decode(each.values) for each in told.values())
        assert isinstance(others, Tensor)
        sizes = [_count_of_means(each) for each in self._told]
        parts = [torch.split(each, sizes) for each in (own.values, others)]
        self._others = {
            parameter: (theirs / _decode(ours).mean()).to(parameter.device)
            for parameter, ours, theirs in zip(self._told, *parts, strict=True)
            if ours.any()
        }

    def _trained(self) -> Iterator[tuple[Optimizer, Group, Tensor]]:
        for optimizer in self._optimizers:
            for group in optimizer.param_groups:
                for parameter in group["params"]:
                    if parameter.requires_grad:
                        yield optimizer, group, parameter

    def _tell(self, statistics: SiteStatistics, weight: float) -> None:
        means = {}
        for optimizer, group, parameter in self._trained():
            moment = _moment_of(optimizer, parameter)
            if moment is None:
                means[parameter] = torch.zeros(_count_of_means(parameter), device="cpu")
            else:
                steps = optimizer.state[parameter].get("step", self._steps)
                means[parameter] = (_means_of(moment) / _filling(group, steps)).cpu()
        if any(each.any() for each in means.values()):
            self._told = [*means]
            statistics.tell(TOPIC, _encode(torch.cat([*means.values()])), weight)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _before_step(self, optimizer: Optimizer, *_: Any) -> None:
        for group in optimizer.param_groups:
            for parameter in group["params"] if not _is_plain_adam(optimizer, group) else ():
                if parameter in self._others:
                    self._before[parameter] = parameter.detach().clone()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    @torch.no_grad()
    def _after_step(self, optimizer: Optimizer, *_: Any) -> None:
        overflow = getattr(optimizer, "found_inf", None)  # then a fused optimizer makes no step
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                before = self._before.pop(parameter, None)
                moment = _moment_of(optimizer, parameter)
                if moment is None or parameter.grad is None or parameter not in self._others:
                    continue
                scale = self._scale_of(moment, self._others[parameter])
                if before is None:
                    change = _change_of_adam(group, optimizer.state[parameter], moment, scale)
                else:
                    if has_decoupled_weight_decay(optimizer, group):
                        before *= 1 - group["lr"] * group["weight_decay"]
                    change = scale.rsqrt_().sub_(1).mul_(parameter - before)
                if overflow is not None:
                    change.masked_fill_(overflow.to(change.device) != 0, 0)
                parameter += change

    def _scale_of(self, moment: Tensor, others: Tensor) -> Tensor:
        """Return the factors that give the own `moment` the rows and columns of all sites."""
        own = _means_of(moment) + TINY
        common = self._own_weight * own + own.mean() * others
        scale = (common / own).clamp_(max=MAX_SCALE)
        if _is_matrix(moment):
            rows = len(moment)
            columns = (scale[:rows, None] * moment.flatten(1)).mean(0) + TINY
            scale = torch.outer(scale[:rows], common[rows:] / columns)
        return scale.clamp_(self._own_weight, MAX_SCALE).view(moment.shape)


def _moment_of(optimizer: Optimizer, parameter: Tensor) -> Tensor | None:
    """Return the optimizer's running mean or sum of squared gradients; None if it keeps none."""
    state = optimizer.state.get(parameter, {})
    moment = state.get("exp_avg_sq", state.get("square_avg", state.get("sum")))
    if type(moment) is not Tensor or not moment.is_floating_point() or not moment.numel():
        return None
    return moment.float() if moment.shape == parameter.shape else None


def _filling(group: Group, steps: Any) -> Any:
    """Return the sum of the weights that the squared gradients of `steps` have in a moment."""
    memory = group["betas"][1] if "betas" in group else group.get("alpha")
    return steps if memory is None else 1 - memory**steps


def _is_plain_adam(optimizer: Optimizer, group: Group) -> bool:
    is_adam = type(optimizer) in (torch.optim.Adam, torch.optim.AdamW)
    return is_adam and not (group["amsgrad"] or group["maximize"])


def _change_of_adam(group: Group, state: dict[str, Any], moment: Tensor, scale: Tensor) -> Tensor:
    """Return what Adam's latest step would have added, had its `moment` been times `scale`."""
    root = (moment / _filling(group, state["step"])).sqrt_()
    change = scale.sqrt_().mul_(root).add_(group["eps"]).reciprocal_()
    change -= root.add_(group["eps"]).reciprocal_()
    return change.mul_(state["exp_avg"]).mul_(
        group["lr"] / (group["betas"][0] ** state["step"] - 1)
    )


def _is_matrix(tensor: Tensor) -> bool:
    return tensor.dim() > 1 and 1 < len(tensor) < tensor.numel()


def _means_of(moment: Tensor) -> Tensor:
    if not _is_matrix(moment):
        return moment.flatten()
    return torch.cat([moment.flatten(1).mean(1), moment.flatten(1).mean(0)])


def _count_of_means(tensor: Tensor) -> int:
    return len(tensor) + tensor.numel() // len(tensor) if _is_matrix(tensor) else tensor.numel()


def _encode(means: Tensor) -> Tensor:
    return (ONE + PER_OCTAVE * means.log2()).nan_to_num(0).round().clamp(0, 255).to(torch.uint8)


def _decode(codes: Tensor) -> Tensor:
    return torch.exp2((codes - ONE) / PER_OCTAVE)
