"""Read and write a model's learnable parameters by their places in the flat vector."""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate
from typing import NamedTuple

import torch
from torch import Tensor

from decent.errors import ModelError
from decent.model.inventory import ParameterInventory
from decent.model.vector import Vector

GROUP = 1 << 22
"""values of several parameters that are copied from a device at once"""
CHANGE_BEFORE = "change it before Gossip is created, or change a copy (copy.deepcopy)"

READ, ADD, SET = range(3)
"""what to do with parameters"""
ParameterAccess = Callable[[range, int, Tensor | None], Tensor]
"""`access_tensors` for the learnable parameters with these numbers"""
Action = Callable[[slice, Tensor], object]
"""does something with a span of the vector, and the model's values there"""


def access_tensors(tensors: Sequence[Tensor], action: int, values: Tensor | None) -> Tensor:
    """READ some tensors, ADD `values` to them, or SET them to `values` (1-D, one after another).

    Return what they hold afterwards as one 1-D tensor with its own memory. It has the precision of
    `values`, also where that of the tensors is lower.
    """
    flat = torch.cat([each.reshape(-1) for each in tensors])
    if values is None:
        return flat
    new = values if action == SET else flat.to(values.dtype).add_(values)
    sizes = [each.numel() for each in tensors]
    for tensor, own in zip(tensors, torch.split(new, sizes), strict=True):
        tensor.copy_(own.view(tensor.shape))
    return new


class ParameterRange(NamedTuple):
    """The values `within` a parameter. `flat` is a view of its `data`, or a copy if it has none."""

    data: Tensor
    flat: Tensor
    within: slice

    @property
    def is_view(self) -> bool:
        return self.flat.data_ptr() == self.data.data_ptr()

    @property
    def is_direct(self) -> bool:
        """True if the processor can change the values where they are."""
        return self.data.is_cpu and self.is_view

    def can_follow(self, other: ParameterRange) -> bool:
        """Return whether both are copied, and can be joined for that."""
        is_alike = (self.data.device, self.data.dtype) == (other.data.device, other.data.dtype)
        return is_alike and not (self.is_direct or other.is_direct)


def _write_back(ranges: Sequence[ParameterRange], values: Tensor) -> None:
    sizes = [each.within.stop - each.within.start for each in ranges]
    on_device = values.to(ranges[0].data.device)
    for each, own in zip(ranges, torch.split(on_device, sizes), strict=True):
        each.flat[each.within] = own
        if not each.is_view:
            each.data.copy_(each.flat.view(each.data.shape))


class LearnableParameters:
    """The parameters that were learnable at the start, in the order of the vector.

    Several processes that train one worker together share an `access` to them.
    """

    def __init__(self, inventory: ParameterInventory, access: ParameterAccess | None) -> None:
        self._model = inventory.model
        self.layout = inventory.layout
        self.named = inventory.learnable
        self.ordered = list(self.named.values())
        self.dtypes = [each.dtype for each in self.ordered]
        self.wide = getattr(torch, self.layout.dtype)
        """the type of the vector"""
        self.are_rounded = any(each != self.wide for each in self.dtypes)
        """whether some have a lower precision than the vector"""
        self.starts = [0, *accumulate(self.layout.sizes)]
        """where each parameter begins in the vector"""
        self.access = access or self._access_here

    def _access_here(self, numbers: range, action: int, values: Tensor | None) -> Tensor:
        return access_tensors([self.ordered[k].data for k in numbers], action, values)

    def read_into(self, vector: Vector) -> None:
        for number, values in enumerate(self.layout.flat_views(vector)):
            torch.from_numpy(values).copy_(self.access(range(number, number + 1), READ, None))

    def wait_for_device(self) -> bool:
        """Wait for the step, whose time is not ours. Return False if the model is on the CPU."""
        on_device = next((each for each in self.ordered if not each.is_cpu), None)
        if on_device is None or on_device.is_meta:
            return False
        on_device.new_zeros(()).item()
        return True

    def visit(self, span: slice, action: Action, writes: bool) -> None:
        """Call `action` with the values in `span`, on the CPU. Copy them back if it `writes`."""
        for own, ranges in self._groups_in(span):
            if ranges[0].is_direct:
                action(own, ranges[0].flat[ranges[0].within])
                continue
            values = torch.cat([each.flat[each.within] for each in ranges]).cpu()
            action(own, values)
            if writes:
                _write_back(ranges, values)

    def _groups_in(self, span: slice) -> Iterator[tuple[slice, list[ParameterRange]]]:
        """Cut a span of the vector into groups of parameters that can be copied at once."""
        ranges: list[ParameterRange] = []
        first = span.start
        for number in range(bisect_right(self.starts, span.start) - 1, len(self.ordered)):
            start = self.starts[number]
            if start >= span.stop:
                break
            data = self.ordered[number].data
            own = slice(max(span.start, start), min(span.stop, self.starts[number + 1]))
            found = ParameterRange(
                data, data.reshape(-1), slice(own.start - start, own.stop - start)
            )
            if ranges and (own.stop - first > GROUP or not found.can_follow(ranges[-1])):
                yield slice(first, own.start), ranges
                ranges = []
                first = own.start
            ranges.append(found)
        if ranges:
            yield slice(first, min(span.stop, self.starts[-1])), ranges

    # what a script may not do to its model

    def check(self) -> None:
        """Raise ModelError unless the model has the learnable parameters that it had at the start.

        A parameter may have another name, for example after it was tied or parametrised. One that
        was frozen stays in the vector.
        """
        now = dict(self._model.named_parameters())
        known = {*map(id, self.named.values())}
        present = {*map(id, now.values())}
        new = [name for name, each in now.items() if each.requires_grad and id(each) not in known]
        gone = [name for name, each in self.named.items() if id(each) not in present]
        if new and new[0] not in self.named:
            raise ModelError(
                f"parameter {new[0]} has become learnable, or was added, after Gossip was created; "
                "peers do not know it",
                remedy="make it learnable before, with a learning rate of 0 until it is to learn",
            )
        if new or gone:
            raise ModelError(
                f"parameter {[*new, *gone][0]} was removed, or replaced by another object, after "
                "Gossip was created; peers and optimizers still use the old one",
                remedy="to replace its values, use load_state_dict without assign=True; otherwise "
                + CHANGE_BEFORE,
            )

    def check_types(self, numbers: range) -> None:
        """Raise ModelError if one of these parameters has changed its shape or type."""
        for number in numbers:
            parameter = self.ordered[number]
            shape, dtype = self.layout.shapes[number], self.dtypes[number]
            if parameter.is_meta or parameter.dtype != dtype or parameter.shape != shape:
                now = f"{str(parameter.dtype)[6:]} of shape {tuple(parameter.shape)}"
                if parameter.is_meta:
                    now += " without values"
                raise ModelError(
                    f"parameter {self.layout.names[number]} is now {now}; it was {str(dtype)[6:]} "
                    f"of shape {shape} when Gossip was created",
                    remedy=CHANGE_BEFORE,
                )
