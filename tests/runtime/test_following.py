"""Schedulers follow the run's step: they have the rates of one that has advanced as often."""

from collections.abc import Callable

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.optim import Optimizer, lr_scheduler
from torch.optim.lr_scheduler import LRScheduler

from decent.runtime.training_process.schedulers import Schedulers

pytestmark = pytest.mark.filterwarnings("ignore:Detected call of")
STEPS = 40
KINDS: dict[str, Callable[[Optimizer], LRScheduler]] = {
    "cosine": lambda o: lr_scheduler.CosineAnnealingLR(o, STEPS),
    "one cycle": lambda o: lr_scheduler.OneCycleLR(o, 1.0, total_steps=STEPS),
    "lambda": lambda o: lr_scheduler.LambdaLR(o, lambda step: 1 - step / STEPS),
    "steps": lambda o: lr_scheduler.StepLR(o, 3, 0.5),
    "sequence": lambda o: lr_scheduler.SequentialLR(
        o, [lr_scheduler.LinearLR(o, total_iters=5), lr_scheduler.ExponentialLR(o, 0.9)], [5]
    ),
    "chain": lambda o: lr_scheduler.ChainedScheduler(
        [lr_scheduler.LinearLR(o, total_iters=5), lr_scheduler.ExponentialLR(o, 0.9)]
    ),
}


def sgd() -> Optimizer:
    return torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=1.0)


def rates_of(kind: str) -> list[float]:
    optimizer = sgd()
    scheduler = KINDS[kind](optimizer)
    rates = []
    for _ in range(STEPS):
        rates.append(optimizer.param_groups[0]["lr"])
        scheduler.step()
    return rates


@pytest.mark.parametrize("kind", KINDS)
@settings(max_examples=4, deadline=None)
@given(advances=st.lists(st.sampled_from([0, 0, 1, 7]), min_size=30, max_size=30))
def test_a_scheduler_has_the_rate_of_the_run(kind: str, advances: list[int]) -> None:
    """It need not be given to `Gossip.keep`. It stays at the last step, where OneCycleLR would
    refuse to go on."""
    expected = rates_of(kind)
    optimizer = sgd()
    scheduler = KINDS[kind](optimizer)
    schedulers = Schedulers(None, 0, [optimizer])
    step = 0
    for advance in [1, 1, 2, *advances]:
        advance = min(advance, STEPS - step)
        scheduler.step()
        step += advance
        schedulers.move_to_step(step, advance - 1, last=STEPS - 1)
        assert optimizer.param_groups[0]["lr"] == pytest.approx(expected[min(step, STEPS - 1)])


@pytest.mark.parametrize("epoch", [3, 5])
def test_a_scheduler_of_epochs_is_left_to_the_script(epoch: int) -> None:
    optimizer = sgd()
    scheduler = lr_scheduler.StepLR(optimizer, 1, 0.5)
    schedulers = Schedulers(None, 0, [optimizer])
    for own in range(1, 21):
        schedulers.move_to_step(3 * own, 2)
        if own % epoch == 0:
            scheduler.step()
    assert scheduler.last_epoch == 20 // epoch


@pytest.mark.parametrize("overflows", [2, 6, 16])
@pytest.mark.parametrize("skips_apart", [False, True])
def test_early_overflows_do_not_hold_a_scheduler_back(overflows: int, skips_apart: bool) -> None:
    """It lacks only the steps that overflowed, as it does without decent."""
    optimizer = sgd()
    scheduler = lr_scheduler.ExponentialLR(optimizer, 0.99)
    schedulers = Schedulers(None, 0, [optimizer])
    for own in range(1, 25):
        if own > overflows:
            scheduler.step()
        if skips_apart:
            schedulers.move_to_step(3 * own - 2, 0)
        schedulers.move_to_step(3 * own, 2)
    assert scheduler.last_epoch == 3 * 24 - overflows
