"""Diffusion experts as one model of diffusers: noise at t = 1 to latents at t = 0.

The velocity is u(x, t, c) = Σ_k w_k(x, t, c) u_k(x, t, c). The weights w come from the router: p(k
| x, t, c), or the part of it that a strategy keeps. An expert is loaded from its folder when a
sample first needs it. McAllister et al., arXiv 2501.05450.
"""

import math
from pathlib import Path
from typing import Any

import torch
from diffusers import ConfigMixin, ModelMixin
from diffusers.configuration_utils import register_to_config
from diffusers.utils import SAFETENSORS_WEIGHTS_NAME
from safetensors.torch import load_model
from torch import Tensor, nn

from decent.errors import ConfigError
from decent.experts.model.flow import Relabelled, broadcast_times
from decent.experts.model.sampling import Progress, make_solver
from decent.experts.model.strategy import Strategy, Trajectories, strategy


class ExpertMixture(ModelMixin, ConfigMixin):
    """A router, the latent space, and experts that are loaded when they are needed. A single expert
    has no router.

    `parts` say how each network is built, `pi` are the experts' shares of the data, and `classes`
    those that have samples. `labels` has each expert's own labels for the classes, if they differ.
    """

    @register_to_config
    def __init__(
        self,
        parts: dict[str, dict[str, Any]],
        pi: list[float],
        classes: list[int],
        labels: list[list[int]],
    ) -> None:
        super().__init__()
        self.latent = _build_network_by_name(**parts["latent"])
        self.router = _build_network_by_name(**parts["router"]) if "router" in parts else None
        self.experts = nn.ModuleDict()
        self.folder = Path()

    @classmethod
    def from_pretrained(cls, folder: str | Path, **options: Any) -> ExpertMixture:
        """Load everything except the experts."""
        made: ExpertMixture = super().from_pretrained(folder, **options)
        made.folder = Path(folder).absolute()
        return made

    def expert(self, k: int) -> nn.Module:
        """Return expert `k`, which then stays in memory."""
        name = f"expert_{k}"
        if name not in self.experts:
            with torch.random.fork_rng(devices=[]):  # the initial weights are not used
                made = _build_network_by_name(**self.config.parts[name])
            load_model(made, self.folder / name / SAFETENSORS_WEIGHTS_NAME)
            if self.config.labels[k]:
                made = Relabelled(made, self.config.labels[k])
            self.experts[name] = made.to(self.device, self.dtype).eval()
        return self.experts[name]

    @torch.no_grad()
    def forward(
        self,
        noise: Tensor,
        condition: Tensor | None,
        guidance: float,
        rule: str,
        steps: int,
        method: str,
        seed: int,
        on_step: Progress,
        negative: Tensor | None = None,
        shift: float = 1.0,
    ) -> Tensor:
        """Return latents [N, *Z] for `noise` [N, *Z] and a `condition` [N, …]: labels or captions.

        Guidance leads away from the condition `negative` [N, …], or from samples without a
        condition. Both halves are weighted before they are combined, and the second half uses the
        experts that were chosen for the first.
        """
        chosen = strategy(rule)
        trajectories = Trajectories.of(seed, range(len(noise)))
        if chosen.steps > 1 and (method != "euler" or shift != 1):
            raise ConfigError(
                f"the strategy {chosen} cannot use the method {method!r} with shift = {shift:g}",
                remedy="use the method euler without a shift",
            )
        halves = 1 if condition is None or guidance == 1 else 2
        if condition is not None and halves == 2:
            other = torch.full_like(condition, -1) if negative is None else negative
            condition = torch.cat([condition, other])
        weights = torch.empty(0)
        calls = 0

        def velocity(x: Tensor, t: Tensor) -> Tensor:
            nonlocal weights, calls
            x, t = torch.cat([x] * halves), torch.cat([t] * halves)
            if calls % chosen.steps == 0:
                weights = self._expert_weights(x, t, condition, chosen, trajectories)
            calls += 1
            first, *rest = self._weighted_velocity(x, t, condition, weights).chunk(halves)
            if not rest:
                return first
            return rest[0] + guidance * (first - rest[0])

        steps = math.ceil(steps / chosen.steps) * chosen.steps
        return make_solver(method, shift)(velocity, noise, steps, on_step)

    def _expert_weights(
        self,
        x: Tensor,
        t: Tensor,
        condition: Tensor | None,
        chosen: Strategy,
        trajectories: Trajectories,
    ) -> Tensor:
        """Return the weights [N, K] of the experts."""
        count = len(trajectories.rows)
        if self.router is None or chosen.prior(t[:count], trajectories, condition is not None):
            logits = torch.tensor(self.config.pi, device=x.device).log().expand(len(x), -1)
        else:
            logits = self.router(x, t, condition)
        if len(x) > count:
            logits = logits.reshape(2, count, -1)
        return chosen(logits, t[:count], trajectories).reshape(len(x), -1)

    def _weighted_velocity(
        self, x: Tensor, t: Tensor, condition: Tensor | None, weights: Tensor
    ) -> Tensor:
        """Return the weighted sum of the experts' velocities, skipping zero weights."""
        mixed = torch.zeros_like(x)
        for k, weight in enumerate(weights.unbind(1)):
            rows = weight.nonzero()[:, 0]
            if len(rows):
                own = None if condition is None else condition[rows]
                answer = self.expert(k)(x[rows], t[rows], own)
                mixed.index_add_(0, rows, broadcast_times(weight[rows], x) * answer)
        return mixed


def _build_network_by_name(
    network: str, shape: list[int], options: dict[str, Any], **sizes: Any
) -> nn.Module:
    made: nn.Module = globals()[network](shape=tuple(shape), **sizes, **options)
    return made
