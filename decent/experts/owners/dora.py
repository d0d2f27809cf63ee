"""Support DoRA adapters in the LyCORIS (kohya) format, whose `dora_scale` diffusers ignores.

Such a layer has the weights W′ = m · (W + BA) / ‖W + BA‖, with one m and one norm for each output,
or for each input (Liu et al., arXiv 2402.09353). So it is a LoRA whose outputs, or inputs, are
multiplied by a *gain*.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor

SCALE = ".dora_scale"
GAINS = "dora_gains"
"""the attribute of a peft layer that has the `ChannelScales` of each such adapter, by its name"""


class ChannelScales(NamedTuple):
    """The per-channel factors by which a DoRA layer multiplies its inputs or its outputs."""

    factors: Tensor
    is_for_inputs: bool


def scales_as_adapter(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Pack DoRA's magnitude vectors as a rank-1 LoRA in kohya's format; the other matrix is 0.

    So diffusers can translate the names of the layers, and split those that it has as several.
    """
    found = {}
    for layer in (key.removesuffix(SCALE) for key in tensors if key.endswith(SCALE)):
        scale = tensors[layer + SCALE]
        down = torch.zeros(1, tensors[f"{layer}.lora_down.weight"].shape[1])
        up = torch.zeros(len(tensors[f"{layer}.lora_up.weight"]), 1)
        factor = down if scale.dim() > 1 and len(scale) == 1 else up
        factor.copy_(scale.reshape(factor.shape))
        found[f"{layer}.lora_down.weight"] = down
        found[f"{layer}.lora_up.weight"] = up
        found[f"{layer}.alpha"] = torch.tensor(1.0)
    return found


@torch.no_grad()
def set_channel_scales(layer: Any, adapter: str, scale: Tensor, is_for_inputs: bool) -> None:
    """Compute a DoRA adapter's factors from its magnitudes `scale`, and store them in `layer`."""
    from peft.utils.integrations import dequantize_module_weight

    weight = dequantize_module_weight(layer.base_layer).float() + layer.get_delta_weight(adapter)
    rows = weight.transpose(0, 1) if is_for_inputs else weight
    norms = rows.flatten(1).norm(dim=1).clamp(min=1e-12)
    factors = (scale.flatten().to(norms) / norms).view(-1, *[1] * (weight.dim() - 2))
    vars(layer).setdefault(GAINS, {})[adapter] = ChannelScales(factors, is_for_inputs)
