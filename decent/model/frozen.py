"""Parameters that training does not change, such as the base of an adapter.

They may be far larger than the rest of a model. So the merge does not send them, and they are not
in each worker's model and checkpoints.
"""

from collections.abc import Collection

import torch
from torch import Tensor, nn

from decent.model.memory import digest_tensors, has_storage, local_shard
from decent.model.modules import without_wrapper_prefix

SMALL = 1 << 16
"""frozen parameters of up to this many bytes in total are stored in every model file"""
SAMPLE = 1024
"""the number of values that are sampled from a parameter to detect a change"""


class FrozenParameters:
    """Tracks which frozen parameters are unchanged, so that files can leave them out.

    None are tracked if their total size is small.

    A script may change them without a gradient, as it does with a moving average. So some values of
    each are remembered.
    """

    def __init__(self, model: nn.Module) -> None:
        frozen = {
            without_wrapper_prefix(model, name): parameter
            for name, parameter in model.named_parameters(remove_duplicate=False)
            if not parameter.requires_grad and local_shard(parameter) is parameter
        }
        small = sum(parameter.nbytes for parameter in frozen.values()) <= SMALL
        self._parameters = {} if small else frozen
        self._samples = {name: _sample_values(each) for name, each in self._parameters.items()}
        self._digests: dict[str, str] = {}

    def unchanged(self) -> dict[str, Tensor]:
        """Return the frozen parameters that have not changed since tracking began, by name."""
        return {
            name: parameter
            for name, parameter in self._parameters.items()
            if _sample_values(parameter).equal(self._samples[name])
        }

    def digests(self) -> dict[str, str]:
        """Return a hash of each unchanged parameter, which checkpoints store in its place."""
        unchanged = self.unchanged()
        for name in unchanged.keys() - self._digests.keys():
            tensor = unchanged[name]
            self._digests[name] = digest_tensors(tensor).hex() if has_storage(tensor) else ""
        return {name: self._digests[name] for name in unchanged}


def quantised_or_offloaded_names(model: nn.Module) -> list[str]:
    """Return the names of the frozen parameters that are quantised or offloaded.

    Each worker may store them in its own way, so they cannot be compared.
    """
    return [
        without_wrapper_prefix(model, name)
        for name, each in model.named_parameters(remove_duplicate=False)
        if not each.requires_grad and (_is_quantised(each) or not has_storage(local_shard(each)))
    ]


def _is_quantised(parameter: Tensor) -> bool:
    # bitsandbytes can pack its 4-bit values into any dtype, such as bfloat16.
    return parameter.itemsize == 1 or getattr(parameter, "quant_state", None) is not None


def is_name_under(name: str, of: Collection[str]) -> bool:
    """Return whether `name` is in `of` or nested under one, like a weight's quantisation scales."""
    while name and name not in of:
        name = name.rpartition(".")[0]
    return bool(name)


def _sample_values(parameter: Tensor) -> Tensor:
    """Return some values from all over the parameter, as bytes, so that a NaN equals itself."""
    if not has_storage(parameter):
        return torch.empty(0)
    flat = parameter.detach().flatten()  # a view, unless it is transposed or the like
    sample = flat[:: max(1, flat.numel() // SAMPLE)].cpu()
    return sample.clone(memory_format=torch.contiguous_format).view(torch.uint8)
