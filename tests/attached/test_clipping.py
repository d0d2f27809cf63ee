"""Each of torch's ways to clip allows for the larger gradient of a part of the batch."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.nn import utils

from decent.runtime.attached import hooks

WAYS = {
    "by norm": lambda weight, limit: utils.clip_grad_norm_(weight, limit),
    "by value": lambda weight, limit: utils.clip_grad_value_(weight, limit),
    "as Accelerate": lambda weight, limit: utils.clip_grads_with_norm_(
        weight, limit, weight.grad.norm()
    ),
}


def clipped(way: str, limit: float) -> torch.Tensor:
    weight = torch.nn.Parameter(torch.zeros(2))
    weight.grad = torch.tensor([30.0, -40.0])
    WAYS[way](weight, limit)
    return weight.grad


@pytest.mark.parametrize("way", WAYS)
def test_the_limit_grows_with_the_norm_of_a_part(way: str, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = clipped(way, 3.0)
    wrap = hooks.wrap_attribute

    def wrap_for_this_test(owner: Any, name: str, replacement: Any) -> None:
        monkeypatch.setattr(owner, name, getattr(owner, name))
        wrap(owner, name, replacement)

    monkeypatch.setattr(hooks, "wrap_attribute", wrap_for_this_test)
    script = SimpleNamespace(norm_factor=lambda for_limit=True: 3.0, repeats_quickly=False)
    hooks._observe_losses(script)
    torch.testing.assert_close(clipped(way, 1.0), expected)
