"""Optimizers of torch.optim: made from a name and options, and found inside wrappers."""

import inspect
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from decent.config import OWN_OPTIMIZER, NamedChoice
from decent.dynamics import Dynamics
from decent.errors import ConfigError, ModelError, did_you_mean

WRAPPER_ATTRIBUTES = (
    "optimizer",
    "original_optimizer",
    "optimizers",
    "_optimizer",
    "base_optimizer",
    "inner_optimizer",
    "optim",
)
"""attributes in which other libraries' wrappers hold an optimizer"""
WRAPPER_DEPTH = 5
"""how many wrappers to look into, one inside the other"""


def default_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    """Return the optimizer for tasks that do not have one."""
    return torch.optim.SGD(model.parameters(), lr=0.1)


def make_optimizer(
    choice: NamedChoice,
    model: nn.Module,
    own: Callable[[nn.Module], torch.optim.Optimizer] = default_optimizer,
) -> torch.optim.Optimizer:
    """Return `torch.optim.<name>(model.parameters(), **options)` or, for the name "own", the task's
    `own` optimizer with these options.

    Raises ConfigError if there is no such optimizer, or if it does not accept the options.
    """
    name, options = choice.name, choice.options
    if name == OWN_OPTIMIZER:
        return _with_options(own(model), options)
    kind = getattr(torch.optim, name, None)
    if not (isinstance(kind, type) and issubclass(kind, torch.optim.Optimizer)):
        classes = [each for each in dir(torch.optim) if each[0].isupper()]
        remedy = did_you_mean(name, classes, "use one such as SGD, Adam or AdamW")
        raise ConfigError(f"optimizer.name: torch.optim has no optimizer {name!r}", remedy=remedy)
    accepted = inspect.signature(kind).parameters
    unknown = [option for option in options if option not in accepted]
    if unknown:
        known = ", ".join(list(accepted)[1:])
        remedy = did_you_mean(unknown[0], accepted, f"use one of its options: {known}")
        raise ConfigError(f"optimizer {name} has no option {unknown[0]!r}", remedy=remedy)
    with ConfigError.about(f"optimizer {name} with {options}"):
        if name == "Muon":
            return Muon(model, **options)
        return kind(model.parameters(), **options)


def _with_options(
    optimizer: torch.optim.Optimizer, options: dict[str, Any]
) -> torch.optim.Optimizer:
    """Set `options` in all parameter groups of a new `optimizer`, and return it."""
    kind = type(optimizer)
    known = optimizer.param_groups[0].keys() - {"params"}
    for option in options:
        if option not in known:
            others = f"use one of its options ({', '.join(sorted(known))}), or set optimizer.name"
            raise ConfigError(
                f"the task's optimizer {kind.__name__} has no option {option!r}",
                remedy=did_you_mean(option, known, others),
                key=f"optimizer.{option}",
            )
    if options and getattr(torch.optim, kind.__name__, None) is kind:
        # torch checks the values only when it creates an optimizer
        accepted = inspect.signature(kind).parameters
        values = {k: v for k, v in (optimizer.defaults | options).items() if k in accepted}
        with ConfigError.about(f"optimizer {kind.__name__} with {options}"):
            kind(optimizer.param_groups[0]["params"], **values)
    for settings in (optimizer.defaults, *optimizer.param_groups):
        settings.update(options)
    return optimizer


class Muon(torch.optim.Optimizer):
    """torch.optim.Muon for a model's matrices, and AdamW for its embeddings and all other
    parameters, for which Muon is not made.

    Both have the same learning rate and weight decay. Muon's steps are scaled to the length of
    AdamW's.
    """

    def __init__(
        self, model: nn.Module, lr: float = 1e-3, weight_decay: float = 0.0, **options: Any
    ) -> None:
        embeddings = {
            id(module.weight) for module in model.modules() if isinstance(module, nn.Embedding)
        }
        matrices = list[Tensor]()
        others = list[Tensor]()
        for parameter in model.parameters():
            if parameter.ndim == 2 and id(parameter) not in embeddings:
                matrices.append(parameter)
            else:
                others.append(parameter)
        shared: dict[str, Any] = {"lr": lr, "weight_decay": weight_decay}
        self.parts: list[torch.optim.Optimizer] = []
        if matrices:
            options = {"adjust_lr_fn": "match_rms_adamw", **options}
            self.parts.append(torch.optim.Muon(matrices, **shared, **options))
        if others:
            self.parts.append(torch.optim.AdamW(others, **shared))
        super().__init__([{"params": [*matrices, *others]}], shared)
        self._join_groups()

    def _join_groups(self) -> None:
        """Expose the parameter groups of the inner Muon and AdamW as `param_groups`."""
        self.param_groups = parameter_groups(self.parts)

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        for part in self.parts:
            part.step()

    def state_dict(self) -> dict[str, Any]:
        return {"parts": [part.state_dict() for part in self.parts]}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        for part, state in zip(self.parts, state_dict["parts"], strict=True):
            part.load_state_dict(state)
        self._join_groups()


def parameter_groups(optimizers: Iterable[torch.optim.Optimizer]) -> list[dict[str, Any]]:
    """Return the groups of all `optimizers`. Loading a state replaces them by new ones."""
    return [group for optimizer in optimizers for group in optimizer.param_groups]


def check_step_size(dynamics: Dynamics, optimizers: Sequence[torch.optim.Optimizer]) -> None:
    """Raise ConfigError if `dynamics` assumes another step size than the optimizers use.

    Only dynamics with `counts_on_step` assume one: plain SGD at the learning rate `dynamics.step`.
    """
    step = getattr(dynamics, "step", None)
    if step is None or not getattr(dynamics, "counts_on_step", False):
        return
    for optimizer in optimizers:
        groups = optimizer.param_groups
        rates = sorted({group["lr"] for group in groups})
        plain = type(optimizer) is torch.optim.SGD and not any(each["momentum"] for each in groups)
        if plain and rates == [step]:
            continue
        remedy = "use SGD without momentum"
        if plain:
            remedy = f"set dynamics.step={rates[0]:g}"
        raise ConfigError(
            f"dynamics {dynamics.name!r} assumes plain SGD with lr = {step:g}, but the optimizer "
            f"is {type(optimizer).__name__} with lr = {rates[0]:g}",
            remedy=remedy,
        )


def unwrap_optimizers(given: Any) -> list[torch.optim.Optimizer]:
    """Return the optimizers of torch.optim that `given` is, contains or wraps, without duplicates.

    Wrappers, such as accelerate's, may themselves be instances of Optimizer; they are recognised by
    an attribute that holds another one. Raises ModelError if there is no optimizer inside.
    """
    found: list[torch.optim.Optimizer] = []
    for each in given if isinstance(given, (list, tuple)) else [given]:
        inner = _find_optimizers(each, WRAPPER_DEPTH)
        if not inner:
            kind = type(each)
            raise ModelError(
                f"a {kind.__module__}.{kind.__qualname__} is not an optimizer of torch.optim",
                remedy="pass the torch.optim.Optimizer whose step() updates the parameters, or a "
                "list of them",
            )
        found += [optimizer for optimizer in inner if optimizer not in found]
    if not found:
        raise ModelError(
            "the list of optimizers is empty", remedy="pass at least one torch.optim.Optimizer"
        )
    return found


def _find_optimizers(given: Any, depth: int) -> list[torch.optim.Optimizer]:
    """Return the optimizers in `given`, looking into at most `depth` nested wrappers."""
    if isinstance(given, (list, tuple)):
        return [inner for each in given for inner in _find_optimizers(each, depth)]
    if isinstance(given, torch.optim.Optimizer) and "_optimizer_step_pre_hooks" in vars(given):
        return [given]
    if depth == 0:
        return []
    for name in WRAPPER_ATTRIBUTES:
        inner = getattr(given, name, None)
        if inner is not None and not callable(inner):
            return _find_optimizers(inner, depth - 1)
    return []
