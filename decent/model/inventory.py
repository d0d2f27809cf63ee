"""Look at a model once, when it enters a run, and record what the rest of decent has to know.

Buffers are not recorded: a module may replace them at any step, so they are read when needed.
"""

from dataclasses import dataclass

import torch
from torch import nn

from decent.model.frozen import FrozenParameters
from decent.model.memory import is_sharded
from decent.model.model_file import check_savable
from decent.model.vector import Layout, check_no_shared_memory, learnable_parameters


@dataclass(frozen=True)
class ParameterInventory:
    """The parameters of `model` at the start of its training."""

    model: nn.Module
    layout: Layout
    learnable: dict[str, nn.Parameter]
    """by name, in the order of the vector"""
    frozen: list[nn.Parameter]
    stored_once: FrozenParameters
    """the frozen parameters that are too large for each worker's files"""
    devices: frozenset[torch.device]
    """the devices that hold the learnable parameters"""
    is_sharded: bool
    """whether any parameter is divided among several processes"""


def inspect_model(model: nn.Module) -> ParameterInventory:
    """Collect the parameters and devices of `model`.

    Raises ModelError if it cannot be averaged or saved.
    """
    check_savable(model)
    check_no_shared_memory(model)
    trained = learnable_parameters(model)
    return ParameterInventory(
        model=model,
        layout=Layout.of(model),
        learnable=trained,
        frozen=[each for each in model.parameters() if not each.requires_grad],
        stored_once=FrozenParameters(model),
        devices=frozenset(each.device for each in trained.values()),
        is_sharded=any(map(is_sharded, model.parameters())),
    )
