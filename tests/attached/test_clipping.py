"""Each of torch's ways to clip allows for the larger gradient of a part of the batch."""

from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.nn import utils

from decent.user_scripts import hooks
from decent.user_scripts.step_size import OwnRule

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


RULES = {
    "nothing": (lambda gradient, step: gradient, False),
    "a constant": (lambda gradient, step: gradient / 3, False),
    "a mask": (lambda gradient, step: gradient * (torch.arange(100) % 3), False),
    "a loss scale": (lambda gradient, step: gradient / 2**step, False),
    "overflows": (lambda gradient, step: gradient / (step % 2), False),
    "a limit of the norm": (lambda gradient, step: gradient / gradient.norm(), True),
    "a limit of the values": (lambda gradient, step: gradient.clamp(-0.5, 0.5), True),
    "signs": (lambda gradient, step: gradient.sign(), True),
}


@pytest.mark.parametrize("has_own_steps", [False, True])
@pytest.mark.parametrize("name", RULES)
def test_a_scripts_own_clipping_is_noticed(name: str, has_own_steps: bool) -> None:
    torch.manual_seed(0)
    change, is_nonlinear = RULES[name]
    weight = torch.nn.Parameter(torch.zeros(100))
    rule = OwnRule([torch.optim.SGD([weight])], has_own_steps)
    found = []
    for step in range(8):
        weight.grad = torch.randn(100)
        rule.after_backward(step)
        if has_own_steps:
            weight.data -= 0.1 * change(weight.grad, step).nan_to_num(0, 0, 0)
        else:
            weight.grad = change(weight.grad, step)
        found.append(rule.is_nonlinear())
    assert any(found) == is_nonlinear
