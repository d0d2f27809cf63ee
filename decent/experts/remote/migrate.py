"""Draws samples by sending each trajectory to its most probable expert for several steps at a
time."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from torch import Tensor

from decent.experts.model.ensemble import Ensemble
from decent.experts.model.flow import Model
from decent.experts.model.sampling import Samples, sample


def sample_migrating(
    router: Model,
    experts: Sequence[Model],
    noise: Tensor,
    steps: int = 40,
    every: int = 1,
    condition: Tensor | None = None,
    guidance: float = 1.0,
    seed: int = 0,
) -> Samples:
    """Return samples from `noise` [N, *S], drawn with the strategy `travel:every`.

    Sampling continues as long as one expert is left. If `every` does not divide `steps`, `steps` is
    rounded up to a multiple of it.
    """
    ensemble = Ensemble(experts, router, strategy=f"travel:{every}", floor=0.0)
    drawn = sample(ensemble, noise, steps, condition=condition, guidance=guidance, seed=seed)
    return replace(drawn, metadata=drawn.metadata | {"every": every})
