"""How the samples of a step are divided, and which step size the parts get."""

from __future__ import annotations

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.nn import functional

from decent.runtime.attached import losses
from decent.runtime.attached.parts import BatchSplitter, PeerProgress
from decent.runtime.attached.step_size import StepSize
from decent.runtime.attached.timing import StepTimer
from decent.worker.wire.messages import Claim, Part

WEIGHTS = st.lists(st.floats(0.01, 10) | st.just(0.0), min_size=1, max_size=6).filter(any)


def views_of(weights: list[float], step: int, least: float) -> list[BatchSplitter]:
    """Return the parts as each of the workers with these weights sees them."""
    claims = [(Claim(0, each),) for each in weights]
    views = [BatchSplitter(me, own) for me, own in enumerate(claims)]
    for view in views:
        view.step = step
        view.least = least
        view.peers = {k: PeerProgress(step, 0.1, Part(1.0, each)) for k, each in enumerate(claims)}
        del view.peers[view.me]
    return views


@given(WEIGHTS, st.integers(6, 64), st.integers(0, 10**6))
def test_each_sample_has_one_worker(weights: list[float], size: int, step: int) -> None:
    views = views_of(weights, step, 1 / size)
    taken = [
        range(size)[each.own_slice(step).to_indices(size)] for each in views if weights[each.me]
    ]
    assert [sample for own in taken for sample in own] == [*range(size)]
    assert all(taken)


def test_parts_are_rounded_up_as_often_as_due() -> None:
    [_, slow] = views_of([1.0, 0.25], 0, 1 / 8)
    sizes = [len(range(8)[slow.own_slice(step).to_indices(8)]) for step in range(100)]
    assert sum(sizes) / 100 == pytest.approx(1.6, abs=0.03)


@given(st.lists(st.floats(0.1, 10), min_size=2, max_size=5))
def test_shares_follow_the_speeds(speeds: list[float]) -> None:
    views = views_of([1.0] * len(speeds), 0, 0.0)
    for _ in range(2):
        for view in views:
            for other in view.peers:
                view.peers[other] = PeerProgress(
                    0, 0.1, Part(1.0, views[other].claims, speeds[other])
                )
        for view in views:
            view.adapt_share_to_speed(speeds[view.me], tolerance=0.0)
    shares = [view.own_slice(100).share for view in views]
    assert shares == pytest.approx([each / sum(speeds) for each in speeds])


def test_a_worker_that_is_far_behind_has_no_part_until_it_has_caught_up() -> None:
    lead, late = views_of([1.0, 1.0], 0, 0.0)
    lead.step, lead.step_s = 100, 0.1
    late.peers[0] = PeerProgress(100, 0.1, Part(1.0, lead.claims))
    late.drop_or_regain_share(speed=0.0)
    assert (lead.own_slice(100).share, late.own_slice(0).share) == (1, 0)
    late.step = 100
    late.drop_or_regain_share(speed=0.0)
    lead.peers[1] = PeerProgress(100, 0.1, Part(0.0, late.claims))
    for step in range(100, 120):
        assert lead.own_slice(step).share + late.own_slice(step).share == 1
    assert late.own_slice(119).share == 0.5


def test_a_pause_of_the_foremost_worker_does_not_make_another_one_far_behind() -> None:
    """Its first steps have included the pause, so it reports long ones."""
    lead, late = views_of([1.0, 1.0], 16, 0.0)
    late.step_s = 0.01
    late.peers[0] = PeerProgress(25, 3.0, Part(1.0, lead.claims))
    late.drop_or_regain_share(speed=0.0)
    assert late.own_slice(16).share == 0.5


@pytest.mark.parametrize("share", [1, 0.5, 0.2])
@pytest.mark.parametrize("noise", [0.1, 1, 10])
@pytest.mark.parametrize("oscillates", [False, True])
def test_adam_moves_as_far_on_a_part_as_on_the_whole(
    share: float, noise: float, oscillates: bool
) -> None:
    """The steps of Adam are in proportion to the factor, divided by the root of its v."""
    torch.manual_seed(0)
    whole, part = (torch.nn.Parameter(torch.zeros(500)) for _ in range(2))
    optimizer = torch.optim.Adam([part, whole])
    step_size = StepSize([torch.optim.Adam([part])])
    for step in range(160):
        true = (-1) ** step if oscillates else 1
        whole.grad = true + noise * torch.randn(500)
        part.grad = true + noise * torch.randn(500) / share**0.5
        optimizer.step()
        step_size.on_step(share)
    squares = [optimizer.state[each]["exp_avg_sq"].mean() for each in (part, whole)]
    assert step_size.factor == pytest.approx(float(squares[0] / squares[1]) ** 0.5, rel=0.04)


LAYER = torch.nn.Linear(6, 6, bias=False)
LOSSES = {
    "mean": (lambda z: functional.mse_loss(z, 0 * z), False, False),
    "sum": (lambda z: functional.mse_loss(z, 0 * z, reduction="sum"), True, False),
    "sum by hand": (lambda z: z.square().sum(), True, False),
    "divided sum": (lambda z: z.square().sum() / len(z), False, False),
    "penalty": (lambda z: z.mean() + LAYER.weight.square().sum(), False, False),
    "layers": (lambda z: LAYER(LAYER(z)).mean(), False, False),
    "contrast": (lambda z: functional.cross_entropy(z @ z.T, torch.arange(6)), False, True),
    "distances": (lambda z: torch.cdist(z, z).mean(), False, True),
}


@pytest.mark.parametrize("name", LOSSES)
def test_the_graph_shows_how_a_loss_uses_its_samples(name: str) -> None:
    function, is_sum, compares = LOSSES[name]
    loss = function(torch.nn.Linear(3, 6)(torch.randn(6, 3)))
    assert losses.is_summed_loss(loss) == is_sum
    assert (6 in losses.pairwise_matrix_sizes(loss)) == compares


def test_a_worker_that_trains_alone_claims_no_gain_or_loss() -> None:
    """Its first step has lacked the work between two steps, and so looked short."""
    timing = StepTimer(first_s=0.1, now_s=0.0)
    for step in range(1, 21):
        timing.on_step(1.0, 0.5, 0.5 * step)
    assert timing.speedup_estimate(10.0) is None
    for step in range(1, 41):
        timing.on_step(0.5, 0.25, 10.0 + 0.25 * step)
    assert timing.speedup_estimate(20.0) == {"took_s": 20.0, "alone_s": 30.0}
