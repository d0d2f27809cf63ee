"""Strip wrapper prefixes from tensor names; temporarily unfreeze a model or set eval mode.

torch.compile, DataParallel, DistributedDataParallel, FSDP and activation checkpointing wrap a
model, or a module within it. That adds `_orig_mod.`, `module.` and the like to the names of all
parameters below. These parts are left out of files and of what workers compare, so that a compiled
model and a plain one count as the same model. `module` is left out only where a wrapper has added
it, because a model may have a submodule of its own with that name.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import torch
from torch import nn
from torch.nn.parallel import DataParallel, DistributedDataParallel

WRAPPERS = ("_orig_mod", "_fsdp_wrapped_module", "_checkpoint_wrapped_module")
"""attributes in which torch's wrappers hold a model; no other module uses these names"""
PARALLEL = "module"
"""the attribute in which DataParallel and DistributedDataParallel hold a model"""


def without_wrapper_prefix(model: nn.Module, name: str) -> str:
    """Return a tensor's `name` without the prefixes of wrappers such as DDP and torch.compile."""
    module: nn.Module | None = model
    kept = []
    for part in name.split("."):
        is_parallel = isinstance(module, (DataParallel, DistributedDataParallel))
        if part not in WRAPPERS and not (part == PARALLEL and is_parallel):
            kept.append(part)
        children = {} if module is None else module._modules
        module = children[part] if part in children else None  # TorchScript has no `get`
    return ".".join(kept)


def without_wrappers(name: str, parallel: bool = False) -> str:
    """Remove wrapper prefixes, such as `_orig_mod.`, from a tensor name that was read from a file.

    With `parallel`, leave out `module` as well, which may also be a submodule of the model.
    """
    added = (*WRAPPERS, PARALLEL) if parallel else WRAPPERS
    return ".".join(part for part in name.split(".") if part not in added)


@contextmanager
def evaluation_mode(model: nn.Module) -> Iterator[None]:
    """Put `model` in evaluation mode without gradients, and restore each module's mode afterwards.

    `model.train()` would not do: it would also switch modules that were in evaluation mode before.
    """
    modes = [(module, module.training) for module in model.modules()]
    model.eval()
    try:
        with torch.no_grad():
            yield
    finally:
        for module, training in modes:
            module.training = training


@contextmanager
def unfrozen(parameters: Iterable[torch.Tensor]) -> Iterator[None]:
    """Set `requires_grad` on all `parameters` inside the block, and restore it afterwards."""
    frozen = [parameter for parameter in parameters if not parameter.requires_grad]
    for parameter in frozen:
        parameter.requires_grad_(True)
    try:
        yield
    finally:
        for parameter in frozen:
            parameter.requires_grad_(False)
