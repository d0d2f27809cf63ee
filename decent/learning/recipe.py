"""What a training step does besides the optimizer's update: the learning-rate schedule, gradient
clipping, the precision of matrix products, and a running average of the weights.

The learning rate rises, stays constant and falls ("WSD", Hu et al., arXiv 2404.06395). The average

    a_n = a_{n−1} + (1 − β)/(1 − βⁿ)·(θ_n − a_{n−1})

equals (1 − β)·Σ_i β^{n−i} θ_i / (1 − βⁿ): the coefficients of past weights sum to 1 from the first
step on, as in Adam (Kingma & Ba, arXiv 1412.6980, §3). So if a run is shorter than 1/(1 − β) steps,
the average is the mean of its own weights and does not contain the initial ones.
"""

import math
from collections.abc import Sequence
from typing import Annotated, Any, Literal

import torch
from msgspec import Meta
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from decent.config import NamedChoice, Strict
from decent.errors import ConfigError
from decent.inputs import validation
from decent.inputs.numbers import Count, Whole
from decent.model.vector import Layout, bind_to_vector, learnable_parameters

FractionBelowOne = Annotated[float, Meta(ge=0, lt=1)]
UnitInterval = Annotated[float, Meta(ge=0, le=1)]
NonNegative = Annotated[float, Meta(ge=0)]


class Recipe(Strict, frozen=True):
    """The learning-rate schedule, gradient clipping, precision and weight average of a training."""

    steps: Count = 1
    """Number of training steps."""
    warmup: Whole = 0
    """Number of steps at the start in which the learning rate rises from 0."""
    decay: UnitInterval = 0.0
    """Fraction of all steps, at the end, in which the learning rate falls to 0."""
    clip: NonNegative = math.inf
    """Largest norm of a gradient; longer ones are shortened to it. inf: no limit."""
    ema: FractionBelowOne = 0.0
    """Decay β of the running average of the weights, which is saved. 0: save the weights
    themselves."""
    precision: Literal["float32", "bfloat16"] = "float32"
    """Precision of matrix products, "float32" or "bfloat16". Weights, outputs and the loss are
    always float32."""
    micro_batch: Whole = 0
    """Number of samples of a batch that are computed at a time, if all of them need too much memory
    (gradient accumulation). 0: all."""
    compile: bool = False
    """Whether to use torch.compile. The first step then takes about a minute, and the others are
    faster."""


def split_options(optimizer: NamedChoice, steps: int) -> tuple[NamedChoice, Recipe | None]:
    """Split the optimizer's options into those for torch.optim and a `Recipe`.

    The recipe has the schedule, clipping and the like. It is None if no such option is set.

    A run's configuration gives both in one table, [optimizer].
    """
    own_keys = {*Recipe.__struct_fields__} - {"steps", "ema"}  # these are no options of a run
    recipe_keys = own_keys & optimizer.options.keys()
    if not recipe_keys:
        return optimizer, None
    settings = {key: optimizer.options[key] for key in recipe_keys}
    torch_options = {k: value for k, value in optimizer.options.items() if k not in recipe_keys}
    recipe: Recipe = validation.convert({"steps": steps, **settings}, Recipe)
    return NamedChoice(name=optimizer.name, options=torch_options), recipe


def learning_rate_factor(step: int, recipe: Recipe) -> float:
    """Return the factor, 0 to 1, by which the learning rate is multiplied at `step` 0, 1, …"""
    rising = (step + 1) / max(recipe.warmup, 1)
    falling = (recipe.steps - step) / max(recipe.decay * recipe.steps, 1)
    return min(1.0, rising, falling)


def count_micro_batches(batch_size: int, micro_batch: int) -> int:
    """Return the number of micro-batches in a batch. Raises ConfigError if there is a remainder."""
    if micro_batch and batch_size % micro_batch:
        raise ConfigError(
            f"a batch of {batch_size} samples cannot be split into micro-batches of {micro_batch}",
            remedy="choose a micro_batch by which the batch size can be divided",
        )
    return batch_size // micro_batch if micro_batch else 1


class WeightAverage:
    """A bias-corrected exponential moving average of `tensors`, with 0 ≤ `decay` < 1."""

    def __init__(self, tensors: Sequence[Tensor], decay: float) -> None:
        self.values = [tensor.detach().clone() for tensor in tensors]
        self.decay = decay

    @torch.no_grad()
    def update(self, tensors: Sequence[Tensor], n: int) -> None:
        """Update the moving average with `tensors`; `n` counts the updates, from 1."""
        weight = (1 - self.decay) / (1 - self.decay**n)
        for value, new in zip(self.values, tensors, strict=True):
            value.lerp_(new, weight)


class BFloat16Module(nn.Module):
    """Runs `module` with matrix products in bfloat16, and returns its outputs in float32.

    It stands in for the module: it takes the same arguments, and has its attributes.
    """

    def __init__(self, module: nn.Module) -> None:
        super().__init__()
        self.module = module

    def forward(self, *arguments: Any, **keywords: Any) -> Any:
        device = next(self.module.parameters()).device
        with torch.autocast(device.type, torch.bfloat16):
            output = self.module(*arguments, **keywords)
        return tree_map_only(Tensor, _upcast_bfloat16, output)

    def __getattr__(self, name: str) -> Any:
        try:
            return super().__getattr__(name)
        except AttributeError:
            return getattr(super().__getattr__("module"), name)


def _upcast_bfloat16(tensor: Tensor) -> Tensor:
    return tensor.float() if tensor.dtype == torch.bfloat16 else tensor


class FlatAdamW(torch.optim.AdamW):
    """AdamW that updates all parameters of a model as one vector, which needs few GPU kernels.

    It moves the parameters into a vector of its own, so it cannot train a model that exchanges with
    peers: its parameters lie in another vector already.
    """

    def __init__(self, model: nn.Module, lr: float, weight_decay: float = 0.0) -> None:
        size = Layout.of(model).numel
        first = next(iter(learnable_parameters(model).values()))
        vector = first.detach().new_empty(size)
        vector.grad = torch.zeros_like(vector)
        bind_to_vector(model, vector)
        super().__init__([vector], lr=lr, weight_decay=weight_decay, fused=True)

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Zero the gradients in place, never to None: they are views of one flat gradient."""
        super().zero_grad(set_to_none=False)
