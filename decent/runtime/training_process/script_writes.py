"""Notice which parameters a script writes between the steps of its optimizers.

An outer step continues in the direction in which the parameters have moved. That is right for what
an optimizer has learned, and wrong for loaded, pruned or clamped values. So a mean with such values
is followed by no outer step.

torch counts the writes to a tensor, except those through `.data` or NumPy. To see these too, some
values of each parameter are compared. That is done on the CPU only, because training would have to
wait for a GPU's answer.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn

SAMPLED = 64
"""about so many values of each parameter are compared"""


class ScriptWrites:
    """Detects which `parameters` were modified since the last call of `take_baseline`."""

    def __init__(self, parameters: Sequence[nn.Parameter]) -> None:
        self._parameters = parameters
        self._found = set[int]()
        self._addresses: list[int] = []
        self._views: list[Tensor] = []
        self.take_baseline()

    def take_baseline(self) -> None:
        """Take the current parameter values as the baseline for detecting later writes."""
        self._versions = [each._version for each in self._parameters]
        addresses = [_memory_address(each) for each in self._parameters]
        if addresses != self._addresses:
            self._addresses = addresses
            self._views = [_strided_sample(each) for each in self._parameters]
        self._values = self._sample_values()

    def check(self) -> None:
        """Note the parameters that were written since `take_baseline`."""
        written = {
            number
            for number, each in enumerate(self._parameters)
            if (each._version, _memory_address(each))
            != (self._versions[number], self._addresses[number])
        }
        if written or not torch.equal(self._sample_values(), self._values):
            remembered = torch.split(self._values, [len(view) for view in self._views])
            for number, (view, values) in enumerate(zip(self._views, remembered, strict=True)):
                if number in written or bool((view != values).any()):
                    self._found.add(number)

    def pop_modified_indices(self) -> set[int]:
        """Return and clear the indices of the parameters that were found modified."""
        found = self._found
        self._found = set()
        return found

    def _sample_values(self) -> Tensor:
        return torch.cat(self._views)


def _memory_address(parameter: nn.Parameter) -> int:
    """Return where the values are in memory; 0 for a subclass of Tensor, such as a sharded one."""
    return parameter.data_ptr() if type(parameter) is nn.Parameter else 0


def _strided_sample(parameter: nn.Parameter) -> Tensor:
    """Return a strided view of a few of a parameter's values; empty unless a plain CPU tensor."""
    if not (parameter.is_cpu and _memory_address(parameter)):
        return torch.empty(0, device="cpu")
    stride = (parameter.numel() // SAMPLED) | 1  # odd, so that it does not stay in one column
    return parameter.detach().as_strided([parameter.numel() // stride], [stride])
