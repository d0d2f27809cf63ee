"""Notice the steps of a script that changes its parameters without an optimizer of torch."""

import threading
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from decent.model.changes import Snapshot
from decent.user_scripts.losses import graph
from decent.user_scripts.model import ScriptModel, optimized_parameters

PATIENCE_S = 5.0
PATIENCE_CALLS = 16
"""Gradients without a step are reported after this time, and so many backward passes."""
NO_STEP = (
    "the script has computed gradients {calls} times, but has made no step yet, so nothing is "
    "divided so far"
)
STEPS_IN_BACKWARD = (
    "the script changes its model without calling its optimizer's step(), so nothing is divided. "
    "Turn off any option that fuses the step into the backward pass, or run it without decent"
)


class ScriptOptimizer(Optimizer):
    """Stands for the script's own code, which has changed the `parameters` already."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        super().__init__(parameters, {"lr": 1.0})

    def step(self, closure: Any = None) -> Any:
        pass


class OwnSteps:
    """Watches the parameters that get gradients. `optimizers` returns the script's, if any.

    Once parameters of no optimizer have changed, each backward pass on a training batch is a step.
    """

    def __init__(self, optimizers: Callable[[], Iterable[Optimizer]]) -> None:
        self.optimizer: ScriptOptimizer | None = None
        self._due_in: int | None = None  # the thread of a backward pass that is not counted yet
        self._optimizers = optimizers
        self._leaves: list[Tensor] = []  # of the latest loss, unless `optimizer` has them
        self._sample: Snapshot | None = None
        self._before: list[Tensor] = []  # the parameters, during a step that is skipped
        self._calls = 0
        self._first_s = 0.0
        self._is_fused = False
        self._has_seen_step = False

    def stop_watching(self) -> None:
        """Forget the parameters, because a step was seen."""
        self._has_seen_step = True
        self._leaves = []
        self._sample = None
        self._calls = 0

    def before_backward(self, loss: Tensor, is_skipped: bool) -> None:
        """Note the parameters of `loss`. If its step `is_skipped`, it will be undone."""
        if not self._calls:
            self._first_s = time.perf_counter()
        self._calls += 1
        known = self._parameters()
        if is_skipped and not self._before:
            self._before = [each.detach().to("cpu", copy=True) for each in known]
        if self._due_in and self._sample is not None and self._sample.has_changed():
            return  # that step is counted after this backward pass
        ids = {*map(id, known)}
        self._leaves = []
        if not (ids and any(id(each) in ids for each in graph.leaves(loss))):
            leaves = [*graph.leaves(loss)]
            self._leaves = [each for each in leaves if isinstance(each, nn.Parameter)]
            if not (self._leaves or self._has_seen_step):  # later, they are inputs for a test
                self._leaves = leaves
        self._sample = Snapshot.of_few(self._leaves or [p for p in known if p.requires_grad])

    def after_backward(self, has_new_batch: bool) -> None:
        """Expect a step. Count the previous one, unless a loader's new batch has done that."""
        if not has_new_batch:
            self.count_step(is_training_pass=False)
            if self._sample is None:
                self._sample = Snapshot.of_few(self._parameters())
        self._due_in = threading.get_ident()

    def _parameters(self) -> list[Tensor]:
        return optimized_parameters([self.optimizer] if self.optimizer else [])

    def count_step(self, is_training_pass: bool) -> None:
        """Make a step with `optimizer`, if the script has made one by itself."""
        if self._due_in != threading.get_ident() or self._sample is None:
            return
        self._due_in = None
        has_changed = self._sample.has_changed()
        with torch.no_grad():
            for parameter, values in zip(self._parameters(), self._before, strict=False):
                parameter.copy_(values)
        self._before = []
        if self._leaves:
            optimized = {*map(id, optimized_parameters(self._optimizers()))}
            self._is_fused = has_changed and any(id(each) in optimized for each in self._leaves)
            if self._is_fused or not has_changed:
                return
            self.optimizer = ScriptOptimizer(_with_rest_of_model(self._leaves))
            self._leaves = []
        if self.optimizer is not None and (has_changed or is_training_pass):
            self.optimizer.step()

    def describe_missing_step(self, accumulated: int) -> str:
        """Return what to tell the user if no step has come, after `accumulated` batches."""
        if self._has_seen_step or self._calls <= max(2, accumulated):
            return ""
        if self._is_fused:
            return STEPS_IN_BACKWARD
        is_late = self._calls > PATIENCE_CALLS and time.perf_counter() > self._first_s + PATIENCE_S
        return NO_STEP.format(calls=self._calls) if is_late else ""


def _with_rest_of_model(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return `tensors`, and the other parameters of their modules, which a later batch may use."""
    modules = ScriptModel(tensors).modules
    found = [*(each for module in modules for each in module.parameters()), *tensors]
    return [*{id(each): each for each in found}.values()]
