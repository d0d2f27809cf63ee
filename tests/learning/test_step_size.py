"""Learning rates are raised during a step only, and only where that is safe."""

from collections.abc import Callable

import pytest
import torch
from torch import nn, optim

from decent.learning.optimizer import Muon
from decent.learning.scaled_rates import ScaledRates, joint_lr_scaling_power, lr_scaling_power
from decent.schedule import Continuous, Everyone
from decent.worker.continuous.drift import LR_FACTOR

Make = Callable[[nn.Module, float], optim.Optimizer]
SCALED: dict[str, Make] = {
    "AdamW": lambda model, lr: optim.AdamW(model.parameters(), lr),
    "fused Adam": lambda model, lr: optim.Adam(model.parameters(), lr, fused=True),
    "a rate in a tensor": lambda model, lr: optim.AdamW(model.parameters(), torch.tensor(lr)),
    "SGD with momentum": lambda model, lr: optim.SGD(model.parameters(), lr, 0.9),
    "Muon and AdamW in one": lambda model, lr: Muon(model, lr),
}


class DAdaptAdam(optim.Adam):
    """Has the name of an optimizer that finds its own step size."""


def trained(make: Make, lr: float, factor: float) -> tuple[torch.Tensor, list[float]]:
    """Return the weights after some steps with a scheduler, and the rates that the script saw."""
    torch.manual_seed(0)
    model = nn.Linear(4, 3)
    optimizer = make(model, lr)
    scheduler = optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    rates = ScaledRates([optimizer, *getattr(optimizer, "parts", [])])
    seen = []
    for _ in range(4):
        rates.set_factor(factor)
        optimizer.zero_grad()
        model(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
        seen.append(float(optimizer.param_groups[0]["lr"]))
        scheduler.step()
    return model.weight.detach(), seen


@pytest.mark.parametrize("make", SCALED.values(), ids=SCALED)
def test_a_factor_acts_like_a_higher_rate_that_the_script_does_not_see(make: Make) -> None:
    weights, seen = trained(make, 0.01, factor=4.0)
    assert torch.equal(weights, trained(make, 0.04, factor=1.0)[0])
    assert (
        seen == trained(make, 0.01, factor=1.0)[1] == pytest.approx([0.01, 0.005, 0.0025, 0.00125])
    )


def test_the_rate_is_restored_after_a_step_that_has_raised_an_error() -> None:
    optimizer = optim.Adam(nn.Linear(2, 2).parameters(), 0.01)
    rates = ScaledRates([optimizer])
    rates.set_factor(3.0)
    with pytest.raises(ZeroDivisionError):
        optimizer.step(lambda: 1 / 0)
    rates.close()
    assert optimizer.param_groups[0]["lr"] == 0.01


@pytest.mark.parametrize(
    ("make", "power"),
    [
        (SCALED["AdamW"], 1.0),
        (SCALED["Muon and AdamW in one"], 1.0),
        (SCALED["SGD with momentum"], 0.5),
        (lambda model, lr: optim.SGD(model.parameters(), lr), 0.0),
        (lambda model, lr: optim.LBFGS(model.parameters(), lr), 0.0),
        (lambda model, lr: optim.Adam(model.parameters(), torch.tensor(lr)), 0.0),
        (lambda model, lr: DAdaptAdam(model.parameters(), lr), 0.0),
    ],
)
def test_which_optimizers_are_scaled(make: Make, power: float) -> None:
    optimizers = [make(nn.Linear(2, 2), 0.1)]
    assert joint_lr_scaling_power(Continuous(), optimizers) == power
    assert joint_lr_scaling_power(Continuous(scale_lr=False), optimizers) == 0
    assert joint_lr_scaling_power(Everyone(), optimizers) == 0


def test_a_rate_in_a_tensor_is_corrected_and_its_step_is_not_compiled_for_each_factor() -> None:
    model = nn.Linear(2, 2)
    rate = torch.tensor(0.01)
    optimizer = optim.AdamW(model.parameters(), rate)
    assert lr_scaling_power(optimizer) == 1
    graphs: list[object] = []
    step = torch.compile(optimizer.step, backend=lambda graph, _: graphs.append(graph) or graph)
    rates = ScaledRates([optimizer], keeps_decay=True)
    for number in range(6):
        model(torch.ones(2)).sum().backward()
        rates.set_factor(1 + number / 10)
        step()
    assert 1 <= len(graphs) <= 2
    assert optimizer.param_groups[0]["lr"] is rate


def test_a_constant_rate_comes_back_to_its_own_value() -> None:
    """Otherwise the model would end with the noise of the raised rate."""
    weight = nn.Parameter(torch.zeros(()))
    optimizer = optim.SGD([weight], lr=1.0)
    lengths: list[float] = []
    rates = ScaledRates([optimizer], lambda: len(lengths) / 10)
    rates.set_factor(4.0)
    for _ in range(11):
        weight.data.zero_()
        weight.grad = -torch.ones(())
        optimizer.step()
        lengths.append(weight.item())
    assert lengths == pytest.approx([4.0] * 8 + [3.0, 2.0, 1.0])


@pytest.mark.parametrize(("momentum", "limit"), [(None, 1.0), (0.9, 0.5)], ids=["Adam", "SGD"])
def test_the_correction_of_drift_limits_a_raised_rate(momentum: float | None, limit: float) -> None:
    parameters = [torch.nn.Parameter(torch.zeros(1))]
    optimizer: torch.optim.Optimizer = torch.optim.Adam(parameters)
    if momentum:
        optimizer = torch.optim.SGD(parameters, momentum=momentum)
    ScaledRates([optimizer]).set_factor(3 * LR_FACTOR)
    used = []
    optimizer.register_step_pre_hook(lambda *_: used.append(optimizer.param_groups[0]["lr"]))
    for rate in (1.0, 0.1):
        optimizer.param_groups[0]["lr"] = rate
        optimizer.step()
    assert used == pytest.approx([limit * LR_FACTOR, 0.3 * LR_FACTOR])


@pytest.mark.parametrize(
    "make",
    [
        lambda values: torch.optim.SGD(values, 0.1, momentum=0.9),
        lambda values: torch.optim.AdamW(values, 0.1, betas=(0.9, 0.9999), weight_decay=0),
    ],
    ids=["SGD", "AdamW"],
)
def test_a_small_sites_momentum_turns_in_as_many_ticks_as_the_others(make) -> None:
    def ticks_to_turn(pace: float) -> tuple[float, float]:
        value = torch.zeros(1, requires_grad=True)
        optimizer = make([value])
        settings = dict(optimizer.param_groups[0])
        ScaledRates([optimizer]).pace = pace
        moves = []
        for gradient in [1.0] * 200 + [-1.0] * 20:
            before = value.item()
            value.grad = torch.tensor([gradient])
            optimizer.step()
            moves.append(value.item() - before)
        assert optimizer.param_groups[0] == settings
        return sum(each < 0 for each in moves[200:]) / pace, moves[199]

    assert ticks_to_turn(1 / 3) == pytest.approx(ticks_to_turn(1), rel=0.01)
