"""Measure the denoising loss of the base model, of each LoRA expert, and of their ensemble.

All get the same pictures, noise and timesteps, so their differences are far more exact than the
losses themselves.
"""

import random
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from decent.errors import ConfigError, TaskError
from decent.experts.data.decoding import Tell
from decent.experts.model.strategy import Trajectories, strategy
from decent.experts.owners.base import Denoise, Inputs, PictureSize, join_inputs
from decent.experts.owners.ensemble import batch_size
from decent.experts.owners.mixed_batch import using_adapters
from decent.experts.owners.mixture import STRATEGY, Mixture
from decent.experts.owners.pictures import encode_captions, read_pictures
from decent.experts.training.evaluation import estimate_mean

STRATEGIES = ("full", "top_k:1")
BASE = "base"
LEVELS = 4
"""noise levels at which each picture is denoised"""


@torch.no_grad()
def evaluate_mixture(
    mixture: Mixture, source: str, strategies: Sequence[str], count: int, tell: Tell
) -> dict[str, Any]:
    """Return the losses on at most `count` of the pictures in `source`, as a report.

    Nothing can be drawn afterwards. Raises ConfigError for a strategy without a loss, and TaskError
    if there are too few pictures.
    """
    if mixture.router is not None:
        strategies = strategies or STRATEGIES
    for how in strategies:
        if how == STRATEGY or not all(choice.routed for choice in strategy(how).choices):
            raise ConfigError(
                f"the strategy {how!r} has no loss, because it depends on the steps before",
                remedy=f"choose one like {' or '.join(STRATEGIES)}",
            )
    base = mixture.base
    buckets = read_pictures(source, base, base.native_side_px, "", tell, held_out=True)
    pictures = [
        (bucket.size, latent, caption.partition("\n")[0])
        for bucket in buckets
        for latent, caption in zip(bucket.latents, bucket.captions, strict=True)
    ]
    pictures = random.Random(0).sample(pictures, min(count, len(pictures)))
    if len(pictures) < 2:
        raise TaskError("one picture is too few to compare losses", remedy="give at least two")
    inputs = encode_captions(base, {(size, caption) for size, _, caption in pictures}, tell)
    base.keep_only_denoiser()
    measured = []
    with torch.random.fork_rng([]):
        torch.manual_seed(0)
        for number, (size, latent, caption) in enumerate(pictures):
            tell(f"measuring losses: picture {number + 1} of {len(pictures)}")
            own = inputs[size, caption]
            measured.append(_losses_of_picture(mixture, strategies, number, size, latent, own))
    losses = {name: torch.stack([each[name] for each in measured]) for name in measured[0]}
    rows = []
    for name, loss in losses.items():
        difference = None if name == BASE else estimate_mean(loss - losses[BASE])._asdict()
        rows.append({"name": name, **estimate_mean(loss)._asdict(), "difference": difference})
    return {"samples": len(pictures), "against": BASE, "rows": rows}


def _losses_of_picture(
    mixture: Mixture,
    strategies: Sequence[str],
    number: int,
    size: PictureSize,
    latent: Tensor,
    inputs: Inputs,
) -> dict[str, Tensor]:
    """Return each model's mean squared error for one picture, at timesteps as in training."""
    base = mixture.base
    errors: dict[str, list[Tensor]] = {}
    rows = torch.arange(number * LEVELS, (number + 1) * LEVELS)
    for levels in torch.split(rows, batch_size(size)):
        latents = latent.float().expand(len(levels), -1, -1, -1)
        noise = torch.randn(latents.shape)
        x, timesteps, target = base.add_noise(latents, base.random_timesteps(len(levels)), noise)
        for name, denoise in _models(mixture, strategies, levels.tolist()).items():
            answer = denoise(x.to(base.device), timesteps, join_inputs([inputs] * len(x)))
            errors.setdefault(name, []).append((answer.float().cpu() - target).square())
    return {name: torch.cat(each).mean() for name, each in errors.items()}


def _models(mixture: Mixture, strategies: Sequence[str], rows: list[int]) -> dict[str, Denoise]:
    """Return the denoisers to compare, by their names in the report."""

    def without_adapters(*arguments: Any) -> Tensor:
        with using_adapters(mixture.base.denoiser, {}):
            return mixture.base.denoise(*arguments)

    models: dict[str, Denoise] = {BASE: without_adapters}
    for number, name in enumerate(mixture.names):
        models[f"expert {name}"] = partial(mixture.denoise_with, number)
    for how in strategies:
        models[f"ensemble, {how}"] = mixture.denoiser(Trajectories.of(0, rows), how)
    return models
