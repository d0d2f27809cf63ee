"""A step does not undo the peers' changes, wherever its optimizer keeps a copy of the weights."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decent.errors import ModelError
from decent.model.kept_weights import KeptWeights
from decent.runtime.training_process.gossip import Gossip
from runtime.scripts import net
from runtime.test_training_scripts import make as make


class Masters(torch.optim.Optimizer):
    """Descends on float32 copies of the parameters, which it keeps in a `place`."""

    def __init__(self, parameters: Any, place: str) -> None:
        super().__init__(parameters, {})
        self.place = place
        group = self.param_groups[0]
        copies = [each.detach().float().clone() for each in group["params"]]
        if place == "group":
            group["copies"] = copies
        elif place == "groups of its own":
            self.others = [{"params": copies}]
        elif place == "one vector":
            self.flat = nn.utils.parameters_to_vector(copies)
        elif place == "two places":
            self.first = copies
            self.second = dict(zip(group["params"], copies, strict=True))

    def copies(self) -> Any:
        group = self.param_groups[0]
        parameters = group["params"]
        if self.place == "state":
            return [self.state[p].setdefault("w", p.float().clone()) for p in parameters]
        if self.place == "one vector":
            return [each.view_as(p) for each, p in zip(self._parts(), parameters, strict=True)]
        if self.place == "group":
            return group["copies"]
        return self.first if self.place == "two places" else self.others[0]["params"]

    def _parts(self) -> Any:
        return torch.split(self.flat, [each.numel() for each in self.param_groups[0]["params"]])

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        for each, copy in zip(self.param_groups[0]["params"], self.copies(), strict=True):
            each.copy_(copy.sub_(each.grad, alpha=0.01))


class Sum(torch.optim.Optimizer):
    """Computes the weights by `rule`, from a parameter and a state with the first weights."""

    def __init__(self, parameters: Any, rule: Callable[[Tensor, dict[str, Any]], object]) -> None:
        super().__init__(parameters, {})
        self.rule = rule

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        for each in self.param_groups[0]["params"]:
            state = self.state[each]
            if not state:
                state.update(
                    kept=each.clone(), sum=torch.zeros_like(each), alias=each.detach(), n=0
                )
            state["n"] += 1
            state["sum"] += each.grad
            state["gradient"] = each.grad
            self.rule(each, state)


def dual_averaging(each: Tensor, state: dict[str, Any]) -> None:
    each.lerp_(state["kept"] - 0.05 * state["sum"], 0.5)


def lookahead(each: Tensor, state: dict[str, Any]) -> None:
    each.sub_(state["gradient"], alpha=0.01)
    if state["n"] % 5 == 0:
        state["kept"] = state["kept"].lerp(each, 0.5)
        each.copy_(state["kept"])


def schedule_free(parameters: Any) -> Any:
    optimizer = pytest.importorskip("schedulefree").AdamWScheduleFree(parameters, lr=0.001)
    optimizer.train()
    return optimizer


PLACES = "state", "group", "groups of its own", "one vector", "two places"
OPTIMIZERS: dict[str, Callable[..., Any]] = {
    **{f"master weights in {place}": partial(Masters, place=place) for place in PLACES},
    "dual averaging": partial(Sum, rule=dual_averaging),
    "Lookahead": partial(Sum, rule=lookahead),
    "schedule-free": schedule_free,
    "Adam": torch.optim.Adam,
    "momentum": partial(torch.optim.SGD, lr=0.01, momentum=0.9),
    "Rprop": partial(torch.optim.Rprop, step_sizes=(1e-6, 0.01)),
    "ASGD": partial(torch.optim.ASGD, lambd=0),
}


def train(model: nn.Module, optimizer: Any, gossip: Any = None, change: float = 0.01) -> Tensor:
    """Make 40 steps with gradients that do not depend on the weights, which a peer changes."""
    generator = torch.Generator().manual_seed(0)
    for step in range(40):
        for each in model.parameters():
            each.grad = torch.randn(each.shape, generator=generator).to(each.dtype)
        if gossip is not None:
            gossip._session.communicator.mix(change)
        optimizer.step()
        if gossip is not None:
            gossip.step()
            if step % 2:
                gossip._session.sync()
    return nn.utils.parameters_to_vector(model.parameters()).detach().float()


@pytest.mark.parametrize(
    ("name", "dtype"),
    [*((name, torch.float32) for name in OPTIMIZERS), ("master weights in state", torch.bfloat16)],
)
def test_the_peers_changes_stay(name: str, dtype: torch.dtype, make: Callable[..., Gossip]) -> None:
    alone = net().to(dtype)
    model = net().to(dtype)
    optimizer = OPTIMIZERS[name](model.parameters())
    found = train(model, optimizer, make(model, optimizer))
    expected = train(alone, OPTIMIZERS[name](alone.parameters())) + 40 * 0.01
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-5 if dtype.itemsize == 4 else 0.02)


def test_a_running_average_is_that_of_the_model(make: Callable[..., Gossip]) -> None:
    model = net()
    optimizer = torch.optim.ASGD(model.parameters(), lr=0.001, t0=0)
    train(model, optimizer, make(model, optimizer))
    for each in model.parameters():
        lag = each.detach() - optimizer.state[each]["ax"]
        torch.testing.assert_close(lag, torch.full_like(lag, 20 * 0.01), rtol=0, atol=0.03)


WITH_MOMENTS: dict[str, dict[str, Any]] = {
    "Adadelta": {},
    "Adagrad": {},
    "Adam": {"amsgrad": True},
    "Adamax": {},
    "Muon": {},
    "NAdam": {},
    "RAdam": {},
    "RMSprop": {"centered": True, "momentum": 0.9},
    "Rprop": {},
    "SGD": {"momentum": 0.9},
}


@pytest.mark.parametrize("name", WITH_MOMENTS)
def test_a_loaded_moment_that_equals_the_weights_is_no_copy(name: str) -> None:
    weights = nn.Parameter(torch.ones(2, 4))
    weights.grad = torch.ones(2, 4)
    optimizer = getattr(torch.optim, name)([weights], **WITH_MOMENTS[name])
    optimizer.step()
    moments = [each for each in optimizer.state[weights].values() if each.shape == weights.shape]
    assert moments
    for moment in moments:
        weights.data.copy_(moment)
        assert KeptWeights([optimizer]).places == set()


def test_a_moment_of_any_name_may_grow_past_the_weights() -> None:
    def add_squares(each: Tensor, state: dict[str, Any]) -> None:
        state["squares"] = state.get("squares", 0) + state["gradient"] ** 2

    weights = nn.Parameter(torch.ones(8))
    weights.grad = torch.full((8,), 0.25)
    optimizer = Sum([weights], add_squares)
    kept = KeptWeights([optimizer])
    for _ in range(40):
        kept.before_step()
        optimizer.step()
        kept.after_step()
        assert {place[-1] for place in kept.places} == {"kept"}


def test_slow_weights_are_found_after_a_long_first_step() -> None:
    weights = nn.Parameter(torch.tensor([0.01, -0.01]))
    weights.grad = torch.ones(2)
    optimizer = Sum([weights], lookahead)
    kept = KeptWeights([optimizer])
    for _ in range(40):
        kept.before_step()
        optimizer.step()
        kept.after_step()
    assert {place[-1] for place in kept.places} == {"kept"}


class Secants(torch.optim.SGD):
    """Keeps a history of whole steps, as the L-BFGS of other libraries does."""

    def step(self, closure: Any = None) -> Any:
        gradients = [each.grad.flatten() for each in self.param_groups[0]["params"]]
        vars(self).setdefault("history", []).append(torch.cat(gradients))


@pytest.mark.parametrize("kind", [torch.optim.LBFGS, Secants])
def test_curvature_from_own_steps_is_refused(kind: Any, make: Callable[..., Gossip]) -> None:
    model = net()
    optimizer = kind(model.parameters())
    with pytest.raises(ModelError, match=r"estimates curvature.*one worker"):
        train(model, optimizer, make(model, optimizer))
