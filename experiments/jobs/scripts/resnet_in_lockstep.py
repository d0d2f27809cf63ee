"""Run resnet.py as two ideal workers: each has its own Adam, and they take exact means at once."""

import copy
import runpy
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from transformers import ResNetForImageClassification

from decent.learning.scaled_rates import ScaledRates
from decent.user_scripts.step_size import BatchRateFactor

load = ResNetForImageClassification.from_pretrained
AdamW = torch.optim.AdamW


class TwoWorkers(torch.nn.Module):
    def __init__(self, name: str, **options: Any) -> None:
        super().__init__()
        self.first = load(name, **options)
        self.second = copy.deepcopy(self.first)

    def forward(self, images: torch.Tensor) -> Any:
        if not self.training:
            return self.first(images)
        one, other = images.chunk(2)
        return SimpleNamespace(
            logits=torch.cat([self.first(one).logits, self.second(other).logits])
        )


def averaging_adam(*arguments: Any, **options: Any) -> torch.optim.Optimizer:
    """Return the optimizer of `TwoWorkers`, with decent's correction for half a batch."""
    optimizer = AdamW(*arguments, **options)
    rates = ScaledRates([optimizer], keeps_decay=True)
    step_size = BatchRateFactor([optimizer])
    parameters = optimizer.param_groups[0]["params"]
    half = len(parameters) // 2

    @torch.no_grad()
    def after_step(*_: object) -> None:
        step_size.on_step(0.5)
        rates.set_factor(step_size.factor)
        for one, other in zip(parameters[:half], parameters[half:], strict=True):
            other.copy_(one.lerp_(other, 0.5))

    optimizer.register_step_post_hook(after_step)
    return optimizer


ResNetForImageClassification.from_pretrained = TwoWorkers
torch.optim.AdamW = averaging_adam
runpy.run_path(str(Path(__file__).with_name("resnet.py")), run_name="__main__")
