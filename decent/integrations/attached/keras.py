"""Attach to Keras with torch as its backend. Its optimizers are not those of torch."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import cache, partial
from types import ModuleType
from typing import Any

from torch.optim import Optimizer

from decent.runtime.attached.script import ScriptObserver
from decent.runtime.shared.patching import replace_attribute, wrap_attribute


def attach(script: ScriptObserver, module: ModuleType) -> None:
    """Let each `TorchOptimizer` of this module make its steps through an optimizer of torch."""
    kind = module.TorchOptimizer
    wrap_attribute(kind, "apply", partial(_apply, script))
    replace_attribute(kind, "learning_rate", _with_scaled_rate)


def _with_scaled_rate(rate: Any) -> Any:
    return rate.getter(lambda optimizer: _scaled_rate(rate.fget(optimizer), optimizer))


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
    steps = optimizer.decent_steps
    steps.apply = partial(original, optimizer, grads, variables)
    steps.step()


@cache
def _observe_models(script: ScriptObserver) -> None:
    """Tell `script` when a model is tested or saved. Keras has been imported completely by now."""

    def look(saves: bool, original: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        script.before_eval_or_save(None, saves)
        return original(*arguments, **options)

    for name in ("evaluate", "save", "save_weights"):
        wrap_attribute(sys.modules["keras"].Model, name, partial(look, name != "evaluate"))


def _scaled_rate(rate: Any, optimizer: Any) -> Any:
    steps = vars(optimizer).get("decent_steps")
    factor = 1.0 if steps is None else steps.param_groups[0]["lr"]
    return rate if factor == 1 else rate * factor


class _KerasOptimizer(Optimizer):
    """A torch optimizer that wraps one of Keras. Its `lr` multiplies the Keras learning rate."""

    apply: Callable[[], None]

    def __init__(self, optimizer: Any, variables: Sequence[Any]) -> None:
        settings = {"lr": 1.0, "alpha": getattr(optimizer, "beta_2", 0.9)}
        super().__init__([each.value for each in variables], settings)
        self._variables = optimizer.variables

    def step(self, closure: Any = None) -> Any:
        self.apply()

    def state_dict(self) -> dict[str, Any]:
        return {"variables": [each.value.detach() for each in self._variables]}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        for variable, value in zip(self._variables, state_dict["variables"], strict=True):
            variable.assign(value)
