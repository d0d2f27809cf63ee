"""Send gradients through the last operations of a loss, without a trace in the script's training.

The nodes of autograd are called directly, so no hook runs and no saved tensor is freed. Their
`_input_metadata`, `_sequence_nr` and saved tensors are private. They exist from torch 2.9, the
lowest supported.
"""

import math
import re
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction
from torch.autograd.graph import disable_saved_tensors_hooks

LAYERS = re.compile("[Mm][mv]Back|Linear|Conv|Embedding|Index|BatchNorm")
"""operations that apply weights to data, even if the result happens to be no larger than they"""
WEIGHT_DEPTH = 6
"""operations that may lie between a parameter and a weight that is computed from it"""
DEPTH = 32
"""operations through which a gradient is followed"""


class GraphTensor(NamedTuple):
    """A tensor in the graph: the result with this `number` of the operation `node`."""

    node: Any
    number: int = 0

    @classmethod
    def of(cls, tensor: Tensor) -> GraphTensor:
        return cls(tensor.grad_fn, tensor.output_nr)

    @property
    def shape(self) -> tuple[int, ...]:
        metadata = self.node._input_metadata[self.number]
        return (1,) if metadata.is_nested_tensor else tuple(metadata.shape)

    @property
    def size(self) -> int:
        return math.prod(self.shape)

    @property
    def inputs(self) -> list[GraphTensor]:
        """The operands that need a gradient."""
        return [GraphTensor(*each) for each in self.node.next_functions if each[0] is not None]


def walk(start: GraphTensor) -> Iterator[GraphTensor]:
    """Yield each tensor in the graph of `start` once."""
    left = [start] if start.node else []
    seen = set[GraphTensor]()
    while left:
        edge = left.pop()
        if edge not in seen:
            seen.add(edge)
            yield edge
            left += edge.inputs[::-1]


def leaves(loss: Tensor) -> Iterator[Tensor]:
    """Return the tensors that get a gradient from `loss`."""
    return (
        each.node.variable for each in walk(GraphTensor.of(loss)) if hasattr(each.node, "variable")
    )


def factor_of(node: Any) -> float | None:
    """Return the size of the constant by which `node` multiplies its operand, if it does that."""
    name = node.name()
    if not name.startswith(("MulBackward", "DivBackward")):
        return None
    first, *second = (each is not None for each, _ in node.next_functions)
    divides = name.startswith("Div")
    if (any(second) and (first or divides)) or is_opaque(node):
        return None
    try:
        value = node._saved_other if first else node._saved_self
        if isinstance(value, Tensor):
            if value.ndim:
                return None
            value = value.tolist()  # under a dispatch mode, item() fails for Python's numbers
    except RuntimeError:  # it was freed, in a branch that this backward pass may leave out
        return None
    if divides:
        return 1 / abs(value) if value else math.inf
    return float(abs(value))


def is_weight(edge: GraphTensor) -> bool:
    """Return whether a tensor is a parameter, or is computed from parameters alone."""
    return _largest_parameter(edge, WEIGHT_DEPTH) > 0


def _largest_parameter(edge: GraphTensor, depth: int) -> int:
    if not edge.inputs:
        return edge.size
    if not depth or LAYERS.search(edge.node.name()) or is_custom(edge.node):
        return 0
    largest = 0
    for each in edge.inputs:
        if not (size := _largest_parameter(each, depth - 1)):
            return 0
        largest = max(largest, size)
    return largest if edge.size <= largest else 0


def is_custom(node: Any) -> bool:
    return isinstance(node, BackwardCFunction) or "CppNode" in node.name()


def is_compiled(node: Any) -> bool:
    return "CompiledFunction" in node.name()


def is_opaque(node: Any) -> bool:
    """Return whether calling `node` would run other code than torch's, such as compiled code."""
    if is_custom(node):
        return True
    kind: type = type(node)
    return any(_has_hook(node, name) for name in _saved_tensors(kind))


@cache
def _saved_tensors(kind: type) -> list[str]:
    return [name.removeprefix("_raw") for name in dir(kind) if name.startswith("_raw_saved_")]


def _has_hook(node: Any, name: str) -> bool:
    """Return whether a hook restores a saved tensor, as in a checkpointed function."""
    saved = getattr(node, f"_raw{name}")
    tensors = saved if isinstance(saved, tuple) else [saved]
    if all(hasattr(each, "unpack_hook") for each in tensors):
        return any(each.unpack_hook for each in tensors)
    # torch tells that only from 2.10 on. But a checkpoint needs further hooks to compute its
    # tensors again, so it fails here before it has computed any.
    try:
        with disable_saved_tensors_hooks("decent is measuring the loss"):
            getattr(node, name)
    except RuntimeError:
        return True
    return False


def is_model_output(edge: GraphTensor) -> bool:
    """Return whether a tensor comes from a layer of the model, so that the loss begins after it."""
    if "BatchNorm" in edge.node.name() or is_opaque(edge.node):
        return True
    return any(each.size > 1 and is_weight(each) for each in edge.inputs)


@torch.no_grad()
def step_back(node: Any, gradients: Mapping[int, Tensor]) -> list[tuple[GraphTensor, Tensor]]:
    """Return the gradients of a node's operands, except of weights, from those of its results."""
    results = node(*(gradients.get(k) for k in range(len(node._input_metadata))))
    if not isinstance(results, tuple):
        results = (results,)
    found = []
    for (operand, number), gradient in zip(node.next_functions, results, strict=True):
        edge = GraphTensor(operand, number)
        if operand is not None and gradient is not None and not is_weight(edge):
            dtype = operand._input_metadata[number].dtype
            found.append((edge, gradient.sum_to_size(edge.shape).to(dtype)))
    return found


def flow(
    start: GraphTensor, gradient: Tensor, passes: Callable[[GraphTensor, Tensor], bool]
) -> Iterator[tuple[GraphTensor, Tensor]]:
    """Follow a `gradient` towards the model, and yield it wherever it stops.

    It stops at the model's outputs, and at each tensor that fails `passes`.
    """
    waiting = {start: gradient}
    depths = {start: 0}
    while waiting:
        edge = max(waiting, key=lambda each: each.node._sequence_nr())
        gradient = waiting.pop(edge)
        if depths[edge] > DEPTH or not passes(edge, gradient) or is_model_output(edge):
            yield edge, gradient
            continue
        for operand, part in step_back(edge.node, {edge.number: gradient}):
            waiting[operand] = waiting[operand] + part if operand in waiting else part
            depths[operand] = depths[edge] + (edge.size > 1)


def saved_data(loss: Tensor) -> list[Tensor]:
    """Return the inputs that the model's first layers have saved, and the targets of the loss."""
    found = []
    for edge in walk(GraphTensor.of(loss)):
        names = ["_saved_target"]
        if LAYERS.search(edge.node.name()) and all(map(is_weight, edge.inputs)):
            names = [name for name in dir(edge.node) if name.startswith("_saved_")]
        if any(hasattr(type(edge.node), name) for name in names) and not is_opaque(edge.node):
            found += [getattr(edge.node, name) for name in names]
    return [each for each in found if isinstance(each, Tensor) and not each.requires_grad]
