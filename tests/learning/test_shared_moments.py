"""Sites whose optimizers share their second moments."""

import copy
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn, optim

from decent.learning import shared_moments
from decent.learning.scaled_rates import ScaledRates
from decent.learning.shared_moments import SharedMoments
from decent.learning.site_statistics import SiteStatistics
from decent.worker.memos import STATISTICS, ReceivedMemo

RATE = 0.01
SHAPES = [(4, 3), (4,), (2, 3, 2), (1, 5), ()]
Maker = Callable[..., optim.Optimizer]
OPTIMIZERS: dict[str, Maker] = {
    "Adam": optim.Adam,
    "fused AdamW": partial(optim.AdamW, weight_decay=0.0, fused=True),
    "AMSGrad": partial(optim.Adam, amsgrad=True),
    "NAdam": optim.NAdam,
    "RMSprop": partial(optim.RMSprop, momentum=0.5),
    "Adagrad": optim.Adagrad,
}


class Sites:
    """Sites with these `weights`, whose parameters begin at 1. Memos arrive at once."""

    def __init__(self, make: Maker, weights: tuple[float, ...] = (1, 1)) -> None:
        self.weights = weights
        self.parameters = [[nn.Parameter(torch.ones(each)) for each in SHAPES] for _ in weights]
        self.optimizers = [make(each, RATE) for each in self.parameters]
        self.moments = [SharedMoments([each]) for each in self.optimizers]
        self.memos: list[ReceivedMemo] = []
        self.statistics = [
            SiteStatistics(me, partial(self._send, me), lambda: [*self.memos], 1000)
            for me in range(len(weights))
        ]
        self.sent_bytes = 0.0

    def _send(self, me: int, content: bytes) -> None:
        self.memos.append(ReceivedMemo(me, STATISTICS, content))

    def step(self, *gradients: float | None, link_bytes: float = 1e6) -> list[Tensor]:
        """Make a step in which all gradients of a site have one value; return the changes."""
        changes = []
        for me, gradient in enumerate(gradients):
            own = self.parameters[me]
            before = nn.utils.parameters_to_vector(own).detach()
            for each in own:
                each.grad = None if gradient is None else torch.full_like(each, gradient)
            self.optimizers[me].step()
            changes.append(nn.utils.parameters_to_vector(own).detach() - before)
        self.sent_bytes += link_bytes
        for me, weight in enumerate(self.weights):
            self.moments[me].exchange(self.statistics[me], weight, self.sent_bytes)
        return changes

    def settle(self, *gradients: float | None) -> list[Tensor]:
        return [self.step(*gradients) for _ in range(4)][-1]


def assert_close(found: Tensor, expected: Tensor | float, tolerance: float = 1e-4) -> None:
    torch.testing.assert_close(found, expected * torch.ones_like(found), rtol=tolerance, atol=1e-6)


@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("weights", [(1, 1), (1, 5)])
def test_steps_follow_the_gradients_as_under_one_moment(name: str, weights: Any) -> None:
    sites = Sites(OPTIMIZERS[name], weights)
    alone = Sites(OPTIMIZERS[name], (1,))
    large, small = sites.settle(4.0, -1.0)
    [usual] = alone.settle(1.0)
    root = ((16 * weights[0] + weights[1]) / sum(weights)) ** 0.5
    assert_close(large, 4 * usual / root, 0.01)
    assert_close(small, -usual / root, 0.01)


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_the_state_of_the_optimizer_stays_its_own(name: str) -> None:
    sites = Sites(OPTIMIZERS[name])
    alone = Sites(OPTIMIZERS[name], (1,))
    sites.settle(4.0, -1.0)
    alone.settle(4.0)
    states = [each.optimizers[0].state_dict()["state"] for each in (sites, alone)]
    torch.testing.assert_close(*states, rtol=0, atol=0)


def test_the_recomputed_step_is_the_measured_one_with_decay_and_a_raised_rate() -> None:
    class Derived(optim.AdamW):
        """Its steps are measured, since they might be different."""

    changes = []
    for kind in (optim.AdamW, Derived):
        sites = Sites(partial(kind, weight_decay=0.5))
        for optimizer in sites.optimizers:
            ScaledRates([optimizer]).set_factor(3.0)
        changes.append(sites.settle(4.0, -1.0))
    torch.testing.assert_close(*changes)


def test_each_row_has_its_own_factor_and_an_unseen_one_stays() -> None:
    sites = Sites(optim.Adam)
    rows = torch.tensor([[4.0, 1.0, 0.0, 0.0], [1.0, 4.0, 1.0, 0.0]])
    for _ in range(4):
        before = [own[0].detach().clone() for own in sites.parameters]
        for me, own in enumerate(sites.parameters):
            own[0].grad = rows[me, :, None].repeat(1, 3)
            sites.optimizers[me].step()
        sites.step()
    roots = rows.square().mean(0).sqrt() + 1e-8
    for me, own in enumerate(sites.parameters):
        assert_close(before[me] - own[0].detach(), RATE * (rows[me] / roots)[:, None], 0.1)


def test_a_site_without_gradients_neither_steps_nor_disturbs() -> None:
    first, second = Sites(optim.Adam).settle(1.0, None)
    assert_close(first, -RATE)
    assert not second.any()


def test_a_step_that_has_overflowed_changes_nothing() -> None:
    sites = Sites(OPTIMIZERS["fused AdamW"])
    sites.settle(4.0, -1.0)
    before = copy.deepcopy(sites.parameters[0])
    vars(sites.optimizers[0]).update(found_inf=torch.ones(()), grad_scale=None)
    sites.step(torch.inf, -1.0)
    torch.testing.assert_close(sites.parameters[0], before, rtol=0, atol=0)


def test_sgd_tells_nothing() -> None:
    sites = Sites(partial(optim.SGD, momentum=0.9))
    sites.settle(4.0, -1.0)
    assert not sites.memos


@pytest.mark.parametrize(("link_bytes", "tellings"), [(1e6, 9), (2.0, 4), (0.0, 0)])
def test_a_slow_link_carries_fewer_tellings(link_bytes: float, tellings: int) -> None:
    sites = Sites(optim.Adam, (1,))
    for _ in range(4 * shared_moments.EVERY):
        sites.step(1.0, link_bytes=link_bytes)
    assert len(sites.memos) == tellings
