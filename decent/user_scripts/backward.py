"""Measure and weight the loss of each backward pass of a script."""

from collections.abc import Callable
from typing import Any

from torch import Tensor, nn

from decent.files.worker_log import say
from decent.runtime.world import World, here
from decent.user_scripts.loaders.passes import LoaderTracker
from decent.user_scripts.losses import graph
from decent.user_scripts.losses.terms import LossTerms
from decent.user_scripts.own_steps import OwnSteps
from decent.user_scripts.training.steps import ScriptTraining


class BackwardPasses:
    """The backward passes on the batches of `loaders`. A step of `own_steps` may follow each."""

    def __init__(self, loaders: LoaderTracker, own_steps: OwnSteps) -> None:
        self.loss: Tensor | None = None
        """of the present step"""
        self.unscaled: Tensor | None = None
        """the loss that a GradScaler has multiplied"""
        self.is_running = False
        self._loaders = loaders
        self._own_steps = own_steps
        self._has_missed_step = False  # and has said so

    @property
    def calls_on_batch(self) -> int | None:
        """The backward passes on the present batch so far; None if no loader has given it."""
        current = self._loaders.current
        return None if current is None else self._loaders.backward_calls - current.calls_before

    def run(
        self,
        loss: Tensor,
        backward: Callable[[float], Any],
        training: ScriptTraining | None,
        accumulated: int,
    ) -> Any:
        """Measure `loss`, and call `backward` with the factor for its gradients."""
        has_no_optimizer = training is None or self._own_steps.optimizer in training.optimizers
        factor = self._measure_loss(loss if self.unscaled is None else self.unscaled, training)
        self.unscaled = None
        if has_no_optimizer:
            is_skipped = training is not None and training.division.skips_current_step
            self._own_steps.before_backward(loss, is_skipped)
            text = self._own_steps.describe_missing_step(accumulated)
            if text and not self._has_missed_step:
                self._has_missed_step = True
                say(f"worker {here().me}: {text}")
        self.is_running = True
        try:
            result = backward(factor)
        finally:
            self.is_running = False
        if training is not None and result is None:
            training.share.after_backward()
        if has_no_optimizer:
            self._own_steps.after_backward(has_new_batch=self.calls_on_batch == 1)
        return result

    def _measure_loss(self, loss: Tensor, training: ScriptTraining | None) -> float:
        """Weight the terms of `loss`, and return the factor for batches that were left out."""
        current = self._loaders.current
        call = self.calls_on_batch or 0
        self._loaders.backward_calls += 1
        factor = 1.0
        of_sum = 1.0
        if training is not None:
            training.on_loss(loss)
            factor = training.share.gradient_factor
            if factor > 1 and not (LossTerms(loss).have_samples or _has_parameters(loss)):
                factor = 1.0  # it only hands on cached gradients, which have the factor already
        if may_divide(here()) and current is not None and current.is_cut_known:
            losses = current.source.losses
            of_sum = losses.before_backward(loss, call, current.cut.size, current.cut.whole)
            if losses.needs_other_size:
                current.ask_for_other_size()
        if current is not None and current.source.sums:
            current.source.sums.on_loss(loss, is_sum=of_sum > 1)
            self._loaders.unsummed = current
        value = loss.detach().as_subclass(Tensor).reshape(()) * factor * of_sum
        self.loss = value if self.loss is None else self.loss + value.to(self.loss.device)
        return factor


def may_divide(world: World) -> bool:
    """Return whether the settings let the workers divide a batch."""
    work = world.config.work
    return world.n > 1 and work.batches != "whole" and work.data != "private"


def _has_parameters(loss: Tensor) -> bool:
    return any(isinstance(each, nn.Parameter) for each in graph.leaves(loss))
