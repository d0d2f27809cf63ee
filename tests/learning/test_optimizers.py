"""Optimizers of torch by name, and inside the wrappers of other libraries."""

import copy
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn

from decent.config import NamedChoice
from decent.errors import ModelError
from decent.learning.optimizer import make_optimizer, unwrap_optimizers


def sgd() -> torch.optim.Optimizer:
    return torch.optim.SGD(nn.Linear(1, 1).parameters(), lr=0.1)


class Accelerated(torch.optim.Optimizer):
    """As accelerate's: passes for an optimizer, and has nothing of one."""

    def __init__(self, optimizer: Any) -> None:
        self.optimizer = optimizer


def test_optimizers_are_found_in_what_wraps_them() -> None:
    a, b = sgd(), sgd()
    for given, found in [
        (a, [a]),
        ([a, b, a], [a, b]),
        ((b, Accelerated(a)), [b, a]),
        (Accelerated(Accelerated(a)), [a]),
        (SimpleNamespace(optimizers=[a, SimpleNamespace(optim=b)]), [a, b]),
        (SimpleNamespace(step=print, optimizer=print, _optimizer=b), [b]),
    ]:
        assert [*map(id, unwrap_optimizers(given))] == [*map(id, found)]


@pytest.mark.parametrize(
    ("given", "words"),
    [
        (
            SimpleNamespace(step=print),
            r"a types\.SimpleNamespace is not an optimizer.*Pass the torch",
        ),
        (nn.Linear(1, 1).parameters(), "a builtins.generator is not an optimizer"),
        (SimpleNamespace(optimizer=SimpleNamespace(optimizer=None)), "SimpleNamespace"),
        (None, "NoneType"),
        ([], "list of optimizers is empty"),
    ],
)
def test_objects_without_an_optimizer_are_named(given: Any, words: str) -> None:
    with pytest.raises(ModelError, match=words):
        unwrap_optimizers(given)


def test_muon_trains_matrices_and_adamw_the_rest() -> None:
    def trained(steps: int, state: Any = None) -> tuple[nn.Module, torch.optim.Optimizer]:
        model = nn.Sequential(nn.Embedding(5, 6), nn.Linear(6, 4), nn.Linear(4, 5))
        optimizer = make_optimizer(NamedChoice(name="Muon", options={"lr": 0.01}), model)
        if state is not None:
            model.load_state_dict(state[0])
            optimizer.load_state_dict(copy.deepcopy(state[1]))  # torch would share its tensors
        for _ in range(steps):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(torch.arange(5)), torch.arange(5)).backward()
            optimizer.step()
        return model, optimizer

    torch.manual_seed(0)
    model, optimizer = trained(3)
    kinds = [type(part).__name__ for part in optimizer.parts]  # type: ignore[attr-defined]
    sizes = [sum(p.ndim == 2 for p in group["params"]) for group in optimizer.param_groups]
    assert (kinds, sizes) == (["Muon", "AdamW"], [2, 1])
    state = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
    there, on = trained(4, state)[0].state_dict(), trained(2, state)
    again = trained(2, (on[0].state_dict(), on[1].state_dict()))[0].state_dict()
    assert all(torch.equal(there[name], again[name]) for name in there)
