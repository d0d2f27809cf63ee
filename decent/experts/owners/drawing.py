"""Generate pictures in batches from a mixture of LoRA experts."""

import time
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decent.experts.data.decoding import Tell
from decent.experts.model.strategy import Trajectories
from decent.experts.owners.mixture import Mixture
from decent.runtime.shared.waiting import format_duration


class GeneratedBatch(NamedTuple):
    """A batch of generated pictures [N, 3, H, W], with the index and the main expert of each."""

    numbers: range
    pictures: Tensor
    experts: list[str]


def draw_batches(
    mixture: Mixture, strategy: str, count: int, at_once: int, seed: int, tell: Tell, **options: Any
) -> Iterator[GeneratedBatch]:
    """Generate `count` pictures in batches of `at_once`; `options` go to `BasePipeline.draw`."""
    generator = torch.Generator().manual_seed(seed)
    steps: list[Tensor] = []
    begun_s = time.perf_counter()

    def on_step(weights: Tensor) -> None:
        steps.append(weights)
        share = len(steps) / len(mixture.base.pipeline.scheduler.timesteps)
        done = (start + share * len(weights)) / count
        left_s = (time.perf_counter() - begun_s) * (1 / done - 1)
        tell(f"drawing: {done:.0%}, {format_duration(left_s)} left")

    for start in range(0, count, at_once):
        steps.clear()
        numbers = range(start, min(count, start + at_once))
        denoise = mixture.denoiser(Trajectories.of(seed, numbers), strategy, on_step)
        pictures = mixture.base.draw(denoise, len(numbers), generator=generator, **options)
        leaders = torch.stack(steps).sum(0).argmax(1).tolist()
        yield GeneratedBatch(numbers, pictures, [mixture.names[each] for each in leaders])


def join_pictures(batches: list[GeneratedBatch]) -> Tensor:
    """Return the pictures of all batches."""
    return torch.cat([each.pictures for each in batches])
