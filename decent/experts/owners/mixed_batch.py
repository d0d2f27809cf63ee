"""One pass through a denoiser in which the rows of the batch use different adapters.

The base layers work on the whole batch. With peft's own forward, each adapter needs a pass with a
small batch, which took 1.6 times as long as the base for eight of them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

from torch import Tensor, nn


@contextmanager
def using_adapters(denoiser: nn.Module, rows: Mapping[str, int]) -> Iterator[None]:
    """Let each adapter work on its number of `rows` of a batch, in this order. Not for training."""
    layers = [each for each in denoiser.modules() if hasattr(each, "lora_A")]
    for layer in layers:
        vars(layer)["forward"] = partial(_forward, layer, rows)
    try:
        yield
    finally:
        for layer in layers:
            del vars(layer)["forward"]


def _forward(layer: Any, rows: Mapping[str, int], x: Tensor) -> Tensor:
    y: Tensor = layer.base_layer(x)
    start = 0
    for name, count in rows.items():
        own = slice(start, start + count)
        start += count
        if name in layer.lora_A and name not in layer.lora_variant:
            down = layer.lora_A[name]
            change = layer.lora_B[name](down(x[own].to(down.weight.dtype)))
            y[own].add_(change, alpha=layer.scaling[name])
        elif name in layer.r:  # such as DoRA
            layer._active_adapter = [name]  # set_adapter would also unfreeze it
            y[own] = type(layer).forward(layer, x[own])
    return y
