"""Split a loss into its terms, and describe them well enough to notice when one changes.

This runs in every step, so it only reads the graph, and computes no gradient.
"""

import math
import re
from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field
from functools import cache

from torch import Tensor

from decent.user_scripts.losses import graph
from decent.user_scripts.losses.graph import GraphTensor

DEPTH = 8
"""operations before a term that tell it from others"""
LAYOUT = re.compile(
    "View|Clone|Reshape|[Ss]queeze|Expand|Permute|Transpose|^TBack|^Slice|Alias|AsStrided|^AddBack"
)
"""operations that may come and go with the size of the batch"""


@dataclass
class TermGroup:
    """The terms of a loss that have the same operations, such as those of a loop over samples."""

    edges: list[GraphTensor] = field(default_factory=list)
    factors: list[float] = field(default_factory=list)
    """by which the loss multiplies each of them"""
    inner_factors: set[float] = field(default_factory=set)
    """by which they multiply their values before they add them up"""
    has_no_values: bool = False
    """whether one of them has an empty tensor, or divides by 0"""


class LossTerms:
    """The scalars into which a `loss` reduces tensors, except those that it multiplies by 0."""

    def __init__(self, loss: Tensor) -> None:
        self.groups: dict[Hashable, TermGroup] = {}
        """by their operations"""
        self.combining = set[GraphTensor]()
        """the tensors between the terms and the loss"""
        scalars = set[GraphTensor]()
        seen = set[Hashable]()
        left = [(GraphTensor.of(loss), frozenset[str](), 1.0)] if loss.grad_fn else []
        while left:
            edge, path, factor = left.pop()
            if (edge, path) in seen:
                continue
            seen.add((edge, path))
            inputs = edge.inputs
            if not all(_holds_scalars(each, scalars) for each in [*inputs, edge]):
                self._add(edge, path, factor)
            elif (own := graph.factor_of(edge.node)) != 0:
                self.combining.add(edge)
                if not _is_layout(edge.node.name()):
                    path |= {edge.node.name()}
                left += [(each, path, factor * (own or 1)) for each in inputs[::-1]]

    def _add(self, term: GraphTensor, path: frozenset[str], factor: float) -> None:
        operations, inner_factors, is_empty = _describe(term)
        group = self.groups.setdefault((path, operations), TermGroup())
        group.edges.append(term)
        group.factors.append(factor)
        group.inner_factors |= inner_factors
        group.has_no_values |= is_empty or not all(map(math.isfinite, (factor, *inner_factors)))

    @property
    def are_alike(self) -> bool:
        """True if all terms have the same operations and the same factor."""
        return sum(len({*each.factors}) for each in self.groups.values()) == 1

    @property
    def have_samples(self) -> bool:
        """True unless all terms are computed from parameters alone."""
        return not all(graph.is_weight(e) for each in self.groups.values() for e in each.edges)


@cache
def _is_layout(name: str) -> bool:
    return bool(LAYOUT.search(name))


@cache
def _is_layer(name: str) -> bool:
    return bool(graph.LAYERS.search(name)) or "LayerNorm" in name


def _holds_scalars(edge: GraphTensor, known: set[GraphTensor]) -> bool:
    """Return whether a tensor is a scalar, or a vector of such. If so, it becomes `known`."""
    if edge in known:
        return True
    found = set[GraphTensor]()
    left = [edge]
    while left:
        each = left.pop()
        if each in known or each in found:
            continue
        found.add(each)
        if shape := each.shape:
            if len(shape) > 1 or shape[0] > max(1, sum(e.size for e in each.inputs)):
                return False
            left += each.inputs
    known |= found
    return True


def _describe(term: GraphTensor) -> tuple[frozenset[Hashable], set[float], bool]:
    """Return the last operations before a term, back to the model, the factors among them, and
    whether one of their tensors is empty."""
    operations = set[Hashable]()
    factors = set[float]()
    seen = {term}
    left = deque([(term, DEPTH)])
    while left:
        edge, depth = left.popleft()
        name = edge.node.name()
        inputs = edge.inputs
        if _is_layer(name) or graph.is_custom(edge.node):
            operations.add((name, len(inputs) > 1 and not graph.is_weight(inputs[-1])))
            continue
        if not _is_layout(name):
            operations.add((name, getattr(edge.node, "_saved_reduction", 0)))
            depth -= 1
        if (factor := graph.factor_of(edge.node)) is not None:
            factors.add(factor)
        if depth and factor != 0:
            left += [(each, depth) for each in inputs if each not in seen]
            seen.update(inputs)
    return frozenset(operations), factors, not all(each.size for each in seen)
