"""Several adapters of one base as one denoiser.

Noise, velocities and data are linear in each other at a given state. So the mean of the experts'
predictions, weighted by the router, is the prediction for the pictures of all owners, whichever of
them the base predicts (McAllister et al., arXiv 2501.05450).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from decent.errors import ConfigError
from decent.experts.model.strategy import Trajectories, strategy
from decent.experts.owners import adapters
from decent.experts.owners.base import Base, Denoise, Inputs, map_inputs
from decent.experts.owners.router import Router, caption_vectors

STRATEGY = "ancestral@0.8, top_k:1"
"""one expert at a time: drawn by lot while a picture is still noise, and then the router's best"""


def adapter_name(number: int) -> str:
    """Return the name of an expert's adapter in the denoiser."""
    return f"expert_{number}"


@dataclass(frozen=True)
class Mixture:
    """The experts `names`, whose adapters the `base` has, with their `shares` of all pictures. A
    single expert has no `router`."""

    base: Base
    names: Sequence[str]
    shares: Tensor
    router: Router | None

    def denoise_with(self, expert: int, x: Tensor, timesteps: Tensor, inputs: Inputs) -> Tensor:
        """Return the prediction of one expert."""
        adapters.activate(self.base, adapter_name(expert))
        return self.base.denoise(x, timesteps, inputs)

    def logits(self, x: Tensor, timesteps: Tensor, inputs: Inputs) -> Tensor:
        """Return for each row the logits of the experts whose picture it may become."""
        prior = self.shares.log().expand(len(x), -1)
        if self.router is None:
            return prior
        t = self.base.share_of_noise(timesteps).cpu()
        own: Tensor = self.router(x.float().cpu(), t, caption_vectors(inputs, len(x)))
        return own + prior

    def denoiser(
        self,
        trajectories: Trajectories,
        how: str = STRATEGY,
        on_step: Callable[[Tensor], object] = lambda weights: None,
    ) -> Denoise:
        """Return the mixture for some pictures. `on_step` gets the weights of each step."""
        choose = strategy(how)
        if any(word in how for word in ("travel", "oracle")):
            raise ConfigError(f"the strategy {how!r} is not for owners' experts")
        count = len(trajectories.rows)

        def denoise(x: Tensor, timesteps: Tensor, inputs: Inputs) -> Tensor:
            # With guidance, the rows with the caption come last, and choose for both halves.
            logits = self.logits(x, timesteps, inputs)[-count:]
            t = self.base.share_of_noise(timesteps[-count:]).cpu()
            weights = choose(logits, t, trajectories)
            on_step(weights)
            weights = weights.repeat(len(x) // count, 1).to(x.device)
            mixed = torch.zeros_like(x, dtype=torch.float32)
            for expert in weights.any(0).nonzero().flatten().tolist():
                rows = weights[:, expert].nonzero().flatten()
                own = map_inputs(_rows(rows), inputs)
                answer = self.denoise_with(expert, x[rows], timesteps[rows.cpu()], own)
                mixed[rows] += weights[rows, expert, None, None, None] * answer.to(mixed)
            return mixed

        return denoise


def _rows(rows: Tensor) -> Callable[[Tensor], Any]:
    return lambda tensor: tensor[rows.to(tensor.device)]
