"""Combine several LoRA adapters of one pretrained model into one denoiser.

Noise, velocities and data are linear in each other at a given state. So the mean of the experts'
predictions, weighted by the router, is the prediction for the pictures of all owners, whichever of
them the base predicts (McAllister et al., arXiv 2501.05450).
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from decent.errors import ConfigError
from decent.experts.model.strategy import Trajectories, strategy
from decent.experts.owners.base import BasePipeline, Denoise, Inputs, map_inputs
from decent.experts.owners.mixed_batch import using_adapters
from decent.experts.owners.router import Router, caption_vectors

STRATEGY = "steady"
"""one expert at a time: the best by the router's logits plus a picture's own Gumbel noise. So a
picture starts with an expert that is drawn by lot, and keeps it until the router prefers another.
Plain top-1 gives all pictures to one expert if the router can hardly tell them apart."""


def adapter_name(number: int) -> str:
    """Return the name of an expert's adapter in the denoiser."""
    return f"expert_{number}"


@dataclass(frozen=True)
class Mixture:
    """LoRA experts loaded into one base model, and the router that chooses among them.

    `shares` are their fractions of all training pictures. A single expert has no `router`.
    """

    base: BasePipeline
    names: Sequence[str]
    shares: Tensor
    router: Router | None

    def denoise_with(self, expert: int, x: Tensor, timesteps: Tensor, inputs: Inputs) -> Tensor:
        """Return the prediction of one expert."""
        return self._denoise_rows([expert] * len(x), x, timesteps, inputs)

    def _denoise_rows(
        self, experts: list[int], x: Tensor, timesteps: Tensor, inputs: Inputs
    ) -> Tensor:
        """Return for each row the prediction of its expert. The `experts` are sorted."""
        with using_adapters(self.base.denoiser, Counter(map(adapter_name, experts))):
            return self.base.denoise(x, timesteps, inputs)

    def logits(self, x: Tensor, timesteps: Tensor, inputs: Inputs) -> Tensor:
        """Return the routing logits [N, experts]: the router's output plus the log prior."""
        prior = self.shares.log().expand(len(x), -1)
        if self.router is None:
            return prior
        t = self.base.noise_level(timesteps).cpu()
        own: Tensor = self.router(x.float().cpu(), t, caption_vectors(inputs, len(x)))
        return own + prior

    def denoiser(
        self,
        trajectories: Trajectories,
        how: str = STRATEGY,
        on_step: Callable[[Tensor], object] = lambda weights: None,
    ) -> Denoise:
        """Return a denoising function that mixes the experts by the routing strategy `how`.

        `on_step` is called with the experts' weights at each step.
        """
        choose = strategy("top_k:1" if how == STRATEGY else how)
        if any(word in how for word in ("travel", "oracle")):
            raise ConfigError(f"owners' LoRA experts do not support the strategy {how!r}")
        count = len(trajectories.rows)
        lots = torch.zeros(count, len(self.names))
        if how == STRATEGY:
            lots -= trajectories.uniform(len(self.names)).log().neg().log()

        def denoise(x: Tensor, timesteps: Tensor, inputs: Inputs) -> Tensor:
            # With guidance, the rows with the caption come last, and choose for both halves.
            logits = self.logits(x, timesteps, inputs)[-count:] + lots
            t = self.base.noise_level(timesteps[-count:]).cpu()
            weights = choose(logits, t, trajectories)
            on_step(weights)
            weights = weights.repeat(len(x) // count, 1).to(x.device)
            mixed = torch.zeros_like(x, dtype=torch.float32)
            for pairs in torch.split(weights.T.nonzero(), len(x)):  # no batch is larger than x
                experts, rows = pairs.unbind(1)
                own = map_inputs(_row_selector(rows), inputs)
                answer = self._denoise_rows(experts.tolist(), x[rows], timesteps[rows.cpu()], own)
                shares = weights[rows, experts][:, None, None, None]
                mixed.index_add_(0, rows, shares.float() * answer.to(mixed))
            return mixed

        return denoise


def _row_selector(rows: Tensor) -> Callable[[Tensor], Any]:
    return lambda tensor: tensor[rows.to(tensor.device)]
