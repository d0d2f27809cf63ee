"""Which step size the parts of a batch get."""

import pytest
import torch

from decent.user_scripts.step_size import BatchRateFactor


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
    step_size = BatchRateFactor([torch.optim.Adam([part])])
    for step in range(160):
        true = (-1) ** step if oscillates else 1
        whole.grad = true + noise * torch.randn(500)
        part.grad = true + noise * torch.randn(500) / share**0.5
        optimizer.step()
        step_size.on_step(share)
    squares = [optimizer.state[each]["exp_avg_sq"].mean() for each in (part, whole)]
    assert step_size.factor == pytest.approx(float(squares[0] / squares[1]) ** 0.5, rel=0.04)
