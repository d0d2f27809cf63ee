"""Attach to Keras with torch as its backend. Its optimizers are not those of torch."""

import sys
from collections.abc import Callable, Sequence
from functools import cache, partial
from types import ModuleType
from typing import Any

from torch.optim import Optimizer

from decent.runtime.shared.patching import replace_attribute, wrap_attribute
from decent.user_scripts.script import ScriptObserver


def attach(script: ScriptObserver, module: ModuleType) -> None:
    """Let each `TorchOptimizer` of this module make its steps through an optimizer of torch."""
    kind = module.TorchOptimizer
    wrap_attribute(kind, "apply", partial(_apply, script))
    replace_attribute(kind, "learning_rate", _with_scaled_rate)


def _with_scaled_rate(rate: Any) -> Any:
    def scaled_rate(optimizer: Any) -> Any:
        steps = vars(optimizer).get("decent_steps")
        if steps is None or steps.rate is None:
            return rate.fget(optimizer)
        return steps.rate * steps.param_groups[0]["lr"]

    return rate.getter(scaled_rate)


def _apply(
    script: ScriptObserver,
    original: Callable[..., None],
    optimizer: Any,
    grads: Any,
    variables: Any = None,
) -> None:
    if not script.is_observed or not variables:
        return original(optimizer, grads, variables)
    if "decent_steps" not in vars(optimizer):
        _observe_models(script)
        if not optimizer.built:
            optimizer.build(variables)
        kind = type(
            type(optimizer).__name__, (_KerasOptimizer,), {}
        )  # the name says if it is like Adam
        vars(optimizer)["decent_steps"] = kind(optimizer, variables)
    optimizer.decent_steps.step_with(optimizer, partial(original, optimizer, grads, variables))


@cache
def _observe_models(script: ScriptObserver) -> None:
    """Tell `script` when a model is tested or saved. Keras has been imported completely by now."""

    def look(saves: bool, original: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        script.before_eval_or_save(None, saves)
        return original(*arguments, **options)

    for name in ("evaluate", "save", "save_weights"):
        wrap_attribute(sys.modules["keras"].Model, name, partial(look, name != "evaluate"))


class _KerasOptimizer(Optimizer):
    """A torch optimizer that wraps one of Keras. Its `lr` multiplies the Keras learning rate."""

    _apply: Callable[[], None]

    def __init__(self, optimizer: Any, variables: Sequence[Any]) -> None:
        settings = {"lr": 1.0, "alpha": getattr(optimizer, "beta_2", 0.9)}
        super().__init__([each.value for each in variables], settings)
        self.rate: Any = None
        """of the present step, by the script's schedule; None between steps"""
        self._variables = optimizer.variables
        self._counter = optimizer._iterations  # `iterations` is a copy if gradients accumulate
        self._own_steps = self._counter.value.clone()

    def step_with(self, optimizer: Any, apply: Callable[[], None]) -> None:
        """Make the step `apply`, unless this worker has no part of it.

        Keras has one counter for its schedules and for Adam's bias. The script and the schedules
        see it count all steps. The update sees only those that this worker has made.
        """
        all_steps = self._counter.value + 1
        self.rate = optimizer.learning_rate
        self._apply = apply
        self._counter.assign(self._own_steps)
        try:
            self.step()
        finally:
            self.rate = None
            self._own_steps = self._counter.value.clone()
            self._counter.assign(all_steps)

    def step(self, closure: Any = None) -> Any:
        self._apply()

    def state_dict(self) -> dict[str, Any]:
        return {"variables": [each.value.detach() for each in self._variables]}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        for variable, value in zip(self._variables, state_dict["variables"], strict=True):
            variable.assign(value)
