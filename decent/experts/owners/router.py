"""The router of LoRA experts, which is trained on pictures that the experts generate.

Unlike the routers in `model.networks`, it takes latents of any height and width.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn.functional import (
    adaptive_avg_pool2d,
    affine_grid,
    cross_entropy,
    grid_sample,
    layer_norm,
)

from decent.experts.data.decoding import Tell
from decent.experts.owners.base import BasePipeline, Inputs

SIDE = 16
"""latents of any size are reduced to so many places in each direction"""
WIDTH = 32
FREQUENCIES = 8
BATCH = 64
DISTORTION = 0.08
"""the deviation of the entries of an affine map from those of the identity"""
NO_CAPTION = 0.3
"""the share of the samples whose caption is hidden, so that the pictures have to be looked at"""


class RouterExamples(NamedTuple):
    """One expert's generated `latents` [n, C, H, W], and the embeddings of their `captions`."""

    latents: Tensor
    captions: Tensor


def caption_vectors(inputs: Inputs, count: int) -> Tensor:
    """Return each row's normalised mean text embedding; zeros for a model without text input."""
    tokens = inputs.get("encoder_hidden_states")
    if tokens is None:
        return torch.zeros(count, 1)
    mean = tokens.float().mean(1).cpu()
    return layer_norm(mean, mean.shape[1:])


class Router(nn.Module):
    """A small CNN that predicts which expert a noised latent belongs to, under a uniform prior.

    (latents [N, C, H, W], t [N] from 0 to 1, captions [N, E]) → logits [N, experts]
    """

    def __init__(self, channels: int, caption_size: int, experts: int) -> None:
        super().__init__()
        self.time = nn.Linear(2 * FREQUENCIES, 2 * WIDTH)
        self.first = nn.Conv2d(channels, WIDTH, 3, padding=1)
        self.body = nn.Sequential(
            *(nn.SiLU(), nn.Conv2d(WIDTH, WIDTH, 3, 2, 1)),
            *(nn.SiLU(), nn.Conv2d(WIDTH, WIDTH, 3, 2, 1)),
            *(nn.SiLU(), nn.Flatten(), nn.Linear(WIDTH * (SIDE // 4) ** 2, experts)),
        )
        self.caption = nn.Linear(caption_size, experts, bias=False)
        nn.init.zeros_(self.caption.weight)

    def forward(self, x: Tensor, t: Tensor, captions: Tensor) -> Tensor:
        angles = t[:, None] * torch.arange(1, FREQUENCIES + 1) * torch.pi / 2
        time = self.time(torch.cat([angles.sin(), angles.cos()], 1))[:, :, None, None]
        scale, shift = time.chunk(2, 1)
        features = self.first(adaptive_avg_pool2d(x, SIDE)) * (1 + scale) + shift
        logits: Tensor = self.body(features) + self.caption(captions)
        return logits


def load_router(file: Path, experts: int) -> Router:
    """Load a trained router for this number of `experts`."""
    tensors = load_file(file)
    sizes = tensors["first.weight"].shape[1], tensors["caption.weight"].shape[1]
    with torch.random.fork_rng([]):  # the initial weights are not used
        router = Router(*sizes, experts)
    router.load_state_dict(tensors)
    return router.eval().requires_grad_(False)


def train_router(
    base: BasePipeline, examples: Sequence[RouterExamples], steps: int, tell: Tell
) -> Router:
    """Train a router to predict from a noised latent which expert generated it."""
    with torch.random.fork_rng([]):
        torch.manual_seed(0)
        latents, captions = examples[0]
        router = Router(latents.shape[1], captions.shape[1], len(examples))
        optimizer = torch.optim.AdamW(router.parameters(), 3e-3)
        schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, steps)
        for step in range(steps):
            tell(f"training the router: step {step + 1} of {steps}")
            experts = torch.randint(len(examples), (BATCH,))
            rows = [(examples[k], int(torch.randint(len(examples[k][0]), ()))) for k in experts]
            latents = torch.stack([each.latents[row] for each, row in rows])
            latents = _augment_latents(latents.float())
            captions = torch.stack([each.captions[row] for each, row in rows])
            captions *= torch.rand(BATCH, 1) >= NO_CAPTION
            timesteps = 1000 * torch.rand(BATCH) if base.is_flow else base.random_timesteps(BATCH)
            x = base.add_noise(latents, timesteps, torch.randn_like(latents)).x
            optimizer.zero_grad()
            logits = router(x, base.noise_level(timesteps), captions)
            cross_entropy(logits, experts).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            schedule.step()
    return router.eval().requires_grad_(False)


def _augment_latents(latents: Tensor) -> Tensor:
    """Augment latents [N, C, H, W] with random flips and affine maps, as the examples are few."""
    maps = torch.eye(2, 3) + DISTORTION * torch.randn(len(latents), 2, 3)
    maps[:, 0] *= torch.randn(len(latents), 1).sign()
    places = affine_grid(maps, [*latents.shape], align_corners=False)
    return grid_sample(latents, places, padding_mode="border", align_corners=False)
