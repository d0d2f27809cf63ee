"""A batch is divided only as far as its batch norm layers bear that."""

import pytest
import torch
from torch import nn

from decent.user_scripts.choice import SplitMode, choose_step_split
from decent.user_scripts.loaders.usage import LoaderUsage
from decent.user_scripts.losses.tracker import LossTracker


def flat(count: int, **options: bool) -> list[nn.Module]:
    return [nn.Flatten(), *(nn.BatchNorm1d(3, **options) for _ in range(count))]


def on_maps(count: int) -> list[nn.Module]:
    return [nn.BatchNorm2d(3) for _ in range(count)]


POOL = nn.AdaptiveAvgPool2d(1)
MODELS = {
    "images": (on_maps(9), 64, 8),
    "few images": (on_maps(1), 15, None),
    "a head": ([*on_maps(9), POOL, *flat(2)], 64, None),
    "a head and a larger batch": ([*on_maps(9), POOL, *flat(2)], 128, 64),
    "maps of one pixel": ([POOL, *on_maps(1)], 64, None),
    "without weights": ([POOL, *flat(1, affine=False)], 64, None),
    "frozen statistics": ([*on_maps(1), POOL, *(each.eval() for each in flat(2))], 64, 8),
}
"""layers, the batch size, and the smallest part; None if batches stay whole"""


@pytest.mark.parametrize("name", MODELS)
def test_the_smallest_part(name: str) -> None:
    layers, size, least = MODELS[name]
    model = nn.Sequential(nn.Conv2d(1, 3, 1), *layers, nn.Flatten(), nn.LazyLinear(2))
    loss = nn.functional.cross_entropy(model(torch.randn(size, 1, 2, 2)), torch.arange(size) % 2)
    source = LoaderUsage(None, LossTracker(), size)
    source.losses.before_backward(loss, 0, size, size)
    split = choose_step_split([source], 1, has_batch_norm=True, workers=2)
    if least is None:
        assert split.way is SplitMode.NOTHING
        assert "too small for batch norm" in split.because
    else:
        assert (split.way, split.least) == (SplitMode.BATCH, least)
