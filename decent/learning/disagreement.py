"""Warn if workers run the same script with different optimizers or hash seeds.

That may be intended, so it only causes warnings.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, TypedDict

from torch import Tensor
from torch.optim import Optimizer

from decent.errors import ConfigError
from decent.learning.optimizer import parameter_groups
from decent.model.inventory import ParameterInventory

NOT_COMPARED = "params", "param_names", "foreach", "fused", "capturable", "differentiable"
"""keys of an optimizer's groups that are no hyperparameters; some depend on the device"""
MOST_SHOWN = 3


class TrainingSetup(TypedDict):
    """The settings that should match at all workers: hash seed, optimizers, hyperparameters."""

    hashes: int
    """the hash of a fixed string, which depends on PYTHONHASHSEED"""
    optimizers: list[str]
    """the class names of the optimizers"""
    hyperparameters: dict[str, str]
    """by names such as "lr", or "lr of group 2" """


def describe_setup(optimizers: Sequence[Optimizer]) -> TrainingSetup:
    """Collect this worker's hash seed and optimizer settings, to compare them across workers."""
    groups = parameter_groups(optimizers)
    found = {}
    for number, group in enumerate(groups, 1):
        where = f" of group {number}" if len(groups) > 1 else ""
        for name, text in _hyperparameters(group):
            found[name + where] = text
    types = [type(each).__name__ for each in optimizers]
    return {"hashes": hash("decent"), "optimizers": types, "hyperparameters": found}


def _hyperparameters(group: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the numeric options of a parameter group, with the initial learning rate as `lr`."""
    values = {**group, "lr": group.get("initial_lr", group.get("lr"))}
    values.pop("initial_lr", None)
    for name, value in values.items():
        parts = value if isinstance(value, tuple | list) else [value]
        if name not in NOT_COMPARED and all(map(_is_number, parts)):
            yield name, ", ".join(f"{float(each):.6g}" for each in parts)


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) or (isinstance(value, Tensor) and value.numel() == 1)


def refuse_other_settings(own: TrainingSetup, first: TrainingSetup, me: int, rates: bool) -> None:
    """Raise ConfigError if a hyperparameter differs from worker 0's; `rates` includes `lr`."""
    for name, value in own["hyperparameters"].items():
        theirs = first["hyperparameters"].get(name, value)
        if theirs != value and (rates or name.split()[0] != "lr"):
            raise ConfigError(
                f"the optimizer's {name} is {value} at worker {me}, but {theirs} at worker 0",
                remedy="give the script the same arguments and settings on all machines",
            )


def compare_setups(own: TrainingSetup, first: TrainingSetup, me: int) -> Iterator[str]:
    """Yield warnings where the hash seed or optimizers of worker `me` differ from worker 0's."""
    if own["hashes"] != first["hashes"]:
        yield (
            f"worker {me} has another PYTHONHASHSEED than worker 0, so a set, such as one of "
            "labels, has another order there. Unset it on all machines"
        )
    ours = own["hyperparameters"]
    theirs = first["hyperparameters"]
    differences = [
        f"{name} is {value} there, and {theirs[name]} at worker 0"
        for name, value in ours.items()
        if theirs.get(name, value) != value
    ]
    if own["optimizers"] != first["optimizers"]:
        kinds = (" and ".join(each["optimizers"]) for each in (own, first))
        differences = ["it is {} there, and {} at worker 0".format(*kinds)]
    if differences:
        yield (
            f"the optimizer of worker {me} differs: {'; '.join(differences[:MOST_SHOWN])}. All "
            "workers train one model, so its result belongs to neither setting alone"
        )


def find_outside_parameters(
    inventory: ParameterInventory, optimizers: Sequence[Optimizer]
) -> Iterator[str]:
    """Yield a warning if the optimizers train parameters that are not in the model."""
    inside = {id(each) for each in (*inventory.model.parameters(), *inventory.learnable.values())}
    groups = parameter_groups(optimizers)
    trained = (each for group in groups for each in group["params"] if each.requires_grad)
    shapes = [str([*each.shape]) for each in trained if id(each) not in inside]
    if shapes:
        listed = ", ".join(shapes[:MOST_SHOWN]) + (", …" if len(shapes) > MOST_SHOWN else "")
        yield (
            f"the optimizer trains parameters that are not in the model (of shape {listed}). They "
            "are neither averaged nor saved, so each worker has its own. To share them, give "
            "Gossip one module that has all, such as an nn.ModuleDict"
        )
