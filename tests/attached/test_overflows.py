"""A step that overflows in float16 changes no estimate that decent makes from gradients."""

from collections.abc import Collection
from functools import cache
from typing import Any

import pytest
import torch
from torch.overrides import TorchFunctionMode

from decent.user_scripts import step_size
from decent.user_scripts.step_size import BatchRateFactor, GradientNorm, note_overflow

SHARE = 1 / 8
STEPS = 24


@cache
def factors(
    fused: bool, clips: bool, optimizers: int, overflows: Collection[int] = (), seen: bool = False
) -> list[float]:
    """Return both factors after each step, from the first one with three gradients on.

    An overflow is a further step before each of `overflows`, with very large gradients. Its
    infinite one is in the last optimizer, at a value that decent samples if it is `seen`.
    """
    torch.manual_seed(0)
    weights = [torch.nn.Parameter(torch.zeros(2048)) for _ in range(optimizers)]
    adams = [torch.optim.AdamW([each], fused=fused) for each in weights]
    scaler = torch.amp.GradScaler("cpu")
    size, norm = BatchRateFactor(adams), GradientNorm(adams)

    def observe(optimizer: Any, *_: Any, is_skipped: bool = False) -> None:
        note_overflow(optimizer, is_skipped)
        if optimizer is adams[0]:
            size.on_step(SHARE)
            norm.on_step()

    def step(gradients: torch.Tensor) -> None:
        for weight, adam, gradient in zip(weights, adams, gradients, strict=True):
            adam.zero_grad()
            scaler.scale((weight * gradient).sum()).backward()
            if clips:
                scaler.unscale_(adam)
                torch.nn.utils.clip_grad_value_(weight, 1e6)
            scaler.step(adam)
            if not fused and not gradient.isfinite().all():
                observe(adam, is_skipped=True)
        scaler.update()

    for adam in adams:
        adam.register_step_post_hook(observe)
    found = []
    for number, gradients in enumerate(1 + torch.randn(STEPS, optimizers, 2048)):
        if number in overflows:
            spike = gradients.clone()
            spike[-1] *= 1000
            spike[-1, 0 if seen else 1] = torch.inf
            step(spike)
        step(gradients)
        found += [size.factor, norm.factor(SHARE)] if number >= 4 else []
    return found


@pytest.mark.parametrize("fused", [False, True])
@pytest.mark.parametrize("clips", [False, True])
@pytest.mark.parametrize("optimizers", [1, 2])
@pytest.mark.parametrize("overflows", [(0,), (1,), (0, 1), (12,), (12, 13, 20)], ids=str)
@pytest.mark.parametrize("seen", [False, True])
def test_the_factors_are_those_of_a_run_without_overflows(
    fused: bool,
    clips: bool,
    optimizers: int,
    overflows: tuple[int, ...],
    seen: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(step_size, "EVERY", 1)
    clean = factors(fused, clips, optimizers)
    assert clean[-2:] == pytest.approx([4 / 3] * 2, rel=0.05)  # 1 / √(1 − ½·⅞)
    found = factors(fused, clips, optimizers, overflows, seen)
    assert found == pytest.approx(clean, rel=0.01 if optimizers == 1 else 0.05)


class HostReads(TorchFunctionMode):
    """Lists the calls that would wait for a GPU."""

    def __init__(self) -> None:
        super().__init__()
        self.names: list[str] = []

    def __torch_function__(self, call: Any, _: Any, words: Any = (), options: Any = None) -> Any:
        if call.__name__ in ("item", "tolist", "cpu", "numpy", "nonzero", "__bool__", "__float__"):
            self.names.append(call.__name__)
        return call(*words, **options or {})


def test_the_host_does_not_ask_whether_a_step_has_overflowed() -> None:
    weight = torch.nn.Parameter(torch.zeros(8))
    weight.grad = torch.ones(8)
    optimizer: Any = torch.optim.AdamW([weight], fused=True)
    gradients = step_size._RecentGradients([optimizer])
    with HostReads() as reads:
        for found in (0.0, 1.0, 0.0):
            optimizer.found_inf = torch.tensor(found)
            note_overflow(optimizer)
            rows = gradients.advance()
        assert not reads.names
        assert rows.all()
        assert reads.names == ["__bool__"]
