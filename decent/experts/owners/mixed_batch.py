"""One pass through a denoiser in which the rows of the batch use different adapters.

The base layers work on the whole batch. With peft's own forward, each adapter needs a pass with a
small batch, which took 1.6 times as long as the base for eight of them.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

from torch import Tensor, nn

from decent.experts.owners.dora import GAINS, ChannelScales


@contextmanager
def using_adapters(denoiser: nn.Module, rows: Mapping[str, int]) -> Iterator[None]:
    """Split each batch among adapters, in order: `rows` has their row counts. Inference only."""
    layers = [each for each in denoiser.modules() if hasattr(each, "lora_A")]
    for layer in layers:
        vars(layer)["forward"] = partial(_forward_with_adapters, layer, rows)
    try:
        yield
    finally:
        for layer in layers:
            del vars(layer)["forward"]


def _forward_with_adapters(layer: Any, rows: Mapping[str, int], x: Tensor) -> Tensor:
    y: Tensor = layer.base_layer(x)
    start = 0
    for name, count in rows.items():
        own = slice(start, start + count)
        start += count
        if name in vars(layer).get(GAINS, ()):
            y[own] = _dora_output(layer, name, vars(layer)[GAINS][name], x[own], y[own])
        elif name in layer.lora_A and name not in layer.lora_variant:
            y[own].add_(_lora_output(layer, name, x[own]), alpha=layer.scaling[name])
        elif name in layer.r:  # such as peft's own DoRA
            layer._active_adapter = [name]  # set_adapter would also unfreeze it
            y[own] = type(layer).forward(layer, x[own])
    return y


def _lora_output(layer: Any, name: str, x: Tensor) -> Tensor:
    down = layer.lora_A[name]
    change: Tensor = layer.lora_B[name](down(x.to(down.weight.dtype)))
    return change


def _dora_output(layer: Any, name: str, gain: ChannelScales, x: Tensor, y: Tensor) -> Tensor:
    factors = gain.factors.to(x.device)
    if gain.is_for_inputs:
        x = (x * factors).to(x.dtype)
        y = layer.base_layer(x)
    y = y.add(_lora_output(layer, name, x), alpha=layer.scaling[name])
    if gain.is_for_inputs:
        return y
    own: Tensor | None = layer.base_layer.bias
    bias = 0 if own is None else own.view(factors.shape)
    return (y - bias) * factors + bias
