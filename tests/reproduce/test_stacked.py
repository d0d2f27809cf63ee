"""Stacked networks of experiments are trained as if each were trained alone."""

from __future__ import annotations

import copy

import pytest
import torch
from stacked import Stack, StackedAdamW
from torch import Tensor, nn

from decent.experts.model.networks import build_network
from decent.experts.model.settings import TrainingTable
from decent.learning.recipe import learning_rate_factor

TABLE = TrainingTable(steps=6, warmup=2, clip=0.05, ema=0.0)


@pytest.mark.parametrize("classes", [0, 3])
def test_stacked_training_equals_separate_training(classes: int) -> None:
    torch.manual_seed(0)
    rates, modules = [1e-3, 3e-2], [build_network("mlp", (5,), classes, width=8) for _ in range(2)]
    x, u, t = torch.randn(2, 7, 5), torch.randn(2, 7, 5), torch.rand(2, 7)
    labels = torch.arange(14).view(2, 7) % 3 if classes else [None, None]
    alone = [_alone(*each) for each in zip(modules, rates, x, t, u, labels, strict=True)]
    stack = Stack(modules)
    together = StackedAdamW(stack.weights, rates, TABLE)
    given = labels.flatten() if classes else None
    for step in range(TABLE.steps):
        answer = stack(x.flatten(0, 1), t.flatten(), given)
        together.step((answer - u.flatten(0, 1)).square().mean(), step)
    for module, expected in zip(stack.unstack(stack.weights.detach()), alone, strict=True):
        for name, value in module.state_dict().items():
            torch.testing.assert_close(value, expected[name], rtol=1e-3, atol=1e-5)


def _alone(
    module: nn.Module, lr: float, x: Tensor, t: Tensor, u: Tensor, labels: Tensor | None
) -> dict[str, Tensor]:
    """Train a copy of `module` with torch, by the same recipe, and return its state."""
    own = copy.deepcopy(module)
    optimizer = torch.optim.AdamW(own.parameters(), weight_decay=TABLE.weight_decay)
    for step in range(TABLE.steps):
        optimizer.zero_grad()
        (own(x, t, labels) - u).square().mean().backward()  # type: ignore[no-untyped-call]
        nn.utils.clip_grad_norm_(own.parameters(), TABLE.clip)
        optimizer.param_groups[0]["lr"] = lr * learning_rate_factor(step, TABLE)
        optimizer.step()
    return own.state_dict()
