"""Frozen weights are recognised as quantised, and as unchanged, whatever their bits are."""

import pytest
import torch

from decent.model.frozen import FrozenParameters, quantised_or_offloaded_names


@pytest.mark.parametrize("storage", [torch.uint8, torch.bfloat16, torch.float16, torch.float32])
def test_four_bits_in_any_storage(storage: torch.dtype) -> None:
    bitsandbytes = pytest.importorskip("bitsandbytes")
    layer = bitsandbytes.nn.Linear4bit(512, 512, quant_type="nf4", quant_storage=storage).to("cpu")
    assert layer.weight.dtype == storage
    assert quantised_or_offloaded_names(layer) == ["weight"]
    assert [*FrozenParameters(layer).unchanged()] == ["weight"]


def test_nan_is_no_change() -> None:
    layer = torch.nn.Linear(512, 512).requires_grad_(False)
    layer.scale = torch.nn.Parameter(torch.tensor(1.0), requires_grad=False)
    layer.weight.fill_(torch.nan)
    frozen = FrozenParameters(layer)
    layer.bias.add_(1)
    assert [*frozen.unchanged()] == ["weight", "scale"]
