"""How a loss uses its samples, and which step size the parts of a batch get."""

from __future__ import annotations

import pytest
import torch
from torch.nn import functional

from decent.runtime.attached import losses
from decent.runtime.attached.step_size import StepSize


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
