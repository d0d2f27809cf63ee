"""Samplers that are read without the workers' common random numbers need none."""

from typing import Any

import pytest
import torch
from torch.utils import data

from decent.user_scripts.random_numbers import draws_only_at_start

SAMPLES: Any = range(100)


class OwnSampler(data.SequentialSampler):
    def __iter__(self) -> Any:
        return (int(torch.randint(100, ())) for _ in SAMPLES)


@pytest.mark.parametrize(
    "sampler",
    [
        data.SequentialSampler(SAMPLES),
        data.RandomSampler(SAMPLES, num_samples=350),
        data.RandomSampler(SAMPLES, replacement=True),
        data.RandomSampler(SAMPLES, replacement=True, generator=torch.default_generator),
        data.SubsetRandomSampler(SAMPLES),
        data.WeightedRandomSampler(SAMPLES, 350),
        data.DistributedSampler(SAMPLES, 1, 0),
        OwnSampler(SAMPLES),
    ],
)
def test_it_is_known_which_samplers_draw_later(sampler: Any) -> None:
    batches = data.BatchSampler(sampler, 4, drop_last=False)
    rest = iter(batches)
    next(rest)
    before = torch.get_rng_state()
    list(rest)
    assert draws_only_at_start(batches) == torch.equal(torch.get_rng_state(), before)
