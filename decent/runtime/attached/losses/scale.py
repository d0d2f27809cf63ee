"""Measure how the weight of a sample in a loss changes with the number of samples.

Where a loss adds up values, all of them have the same gradient: that is their weight. It is read on
two batches of different sizes. In a sum it stays the same, and in a mean it falls with the size,
however the script has written either. The data do not matter, so one step is enough.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from enum import Enum, auto

import torch
from torch import Tensor

from decent.runtime.attached.losses import graph
from decent.runtime.attached.losses.graph import Edge

TORCH_MEAN = 1
"""torch's number for reduction="mean"; 0 is "none\""""
TOLERANCE = 0.015
"""covers the rounding of bfloat16"""


class Scale(Enum):
    """How a term of the loss depends on the size of the batch."""

    MEAN = auto()
    SUM = auto()
    COUNTED = auto()
    """a mean over tokens or labels, of which samples have different numbers"""
    UNCHANGED = auto()
    UNCLEAR = auto()


@dataclass
class Weights:
    """A tensor in which `count` values have the same `weight`, and all others have none."""

    weight: float
    count: float
    inputs: dict[int, Weights] = field(default_factory=dict)
    """the operands for which that holds too, by their positions"""

    def __iter__(self) -> Iterator[Weights]:
        yield self
        for each in self.inputs.values():
            yield from each


class Reading:
    """The weights in one `loss`, on a batch of so many `samples`."""

    def __init__(self, loss: Tensor, samples: int) -> None:
        self.samples = samples
        self.value = loss.item()
        self.has_pairs = False
        """whether a tensor has both a row and a column for each sample"""
        self.is_opaque = False
        """whether compiled code, or a custom function, reduces the samples"""
        start = Edge.of(loss), torch.ones_like(loss)
        reached = dict(graph.flow(*start, lambda edge, _: graph.combines_scalars(edge)))
        self.terms = []
        for term in graph.terms(loss):
            self.is_opaque |= term not in reached or graph.is_opaque(term.node)
            weights = self._read(term, reached[term], set()) if term in reached else None
            self.terms.append(weights or Weights(math.nan, 1))
        shows_weights = any(each.count != 1 for term in self.terms for each in term)
        if len(self.terms) == 1 and self.value and not self.is_opaque and not shows_weights:
            # Norms and dot products show no weight. If L = w·Σe², it is |∇L|² / 4L.
            outputs = graph.flow(*start, lambda *_: True)
            squares = sum(float(each.abs().float().square().sum()) for _, each in outputs)
            self.terms[0].inputs[-1] = Weights(squares / abs(4 * self.value), samples)

    @property
    def is_plain_mean(self) -> bool:
        """True if the weights of each term add up to 1."""
        return all(
            any(each.count > 1 and _is_close(each.weight * each.count, 1) for each in term)
            for term in self.terms
        )

    def _read(self, edge: Edge, gradient: Tensor, seen: set[Edge]) -> Weights | None:
        weights = _uniform_weights(gradient)
        if weights is None or not weights.count or edge in seen or len(seen) > graph.DEPTH:
            return weights
        seen.add(edge)
        self.has_pairs |= any(each.shape == (self.samples,) * 2 for each in edge.inputs)
        if graph.is_model_output(edge):
            return weights
        if reduction := getattr(edge.node, "_saved_reduction", 0):
            # The loss functions of torch reduce inside one operation, and tell how.
            count = float(getattr(edge.node, "_saved_total_weight", edge.inputs[0].size))
            divisor = count if reduction == TORCH_MEAN and count else 1
            weights.inputs[0] = Weights(weights.weight / divisor, count)
            return weights
        for position, operand in enumerate(graph.step_back(edge.node, {edge.number: gradient})):
            if (found := self._read(*operand, seen)) and found.count:
                weights.inputs[position] = found
        return weights


def _uniform_weights(gradient: Tensor) -> Weights | None:
    count = int(gradient.count_nonzero())
    if not count:
        return Weights(0.0, 0)
    sizes = gradient.abs()
    weight = sizes.max()
    return Weights(float(weight), count) if (sizes == weight).count_nonzero() == count else None


def compare(first: Reading, second: Reading) -> list[Scale]:
    """Return the scale of each term; a single one if the number of terms follows the batch."""
    ratio = second.samples / first.samples
    if len(first.terms) == len(second.terms):
        return [_compare(*pair, ratio) for pair in zip(first.terms, second.terms, strict=True)]
    return [_compare(_as_one(first.terms), _as_one(second.terms), ratio)]


def _as_one(terms: list[Weights]) -> Weights:
    return Weights(terms[0].weight, len(terms), {0: terms[0]})


def _compare(first: Weights, second: Weights, ratio: float) -> Scale:
    """Compare a tensor with itself on `ratio` times the samples. Its operands know better."""
    common = first.inputs.keys() & second.inputs.keys()
    deeper = {_compare(first.inputs[k], second.inputs[k], ratio) for k in common}
    if clear := deeper - {Scale.UNCHANGED, Scale.UNCLEAR}:
        return combine(clear)
    if not (first.count and second.count and math.isfinite(second.weight)):
        return Scale.UNCHANGED
    if _is_close(first.weight, second.weight):
        if first.count != second.count:
            return Scale.SUM
        return Scale.UNCLEAR if Scale.UNCLEAR in deeper else Scale.UNCHANGED
    if _is_close(first.weight, second.weight * ratio):
        return Scale.MEAN
    if _is_close(first.weight * first.count, second.weight * second.count):
        return Scale.COUNTED
    return Scale.UNCLEAR


def _is_close(first: float, second: float) -> bool:
    return math.isclose(first, second, rel_tol=TOLERANCE)


def combine(scales: Collection[Scale]) -> Scale:
    """Return what several comparisons show together. A count can look like anything, by chance."""
    shown = {*scales} - {Scale.UNCHANGED}
    if Scale.COUNTED in shown and Scale.UNCLEAR not in shown:
        return Scale.COUNTED
    return shown.pop() if len(shown) == 1 else Scale.UNCLEAR


def growth(first: Reading, second: Reading) -> tuple[float, float]:
    """Estimate the power of the batch's size with which a loss grows: 0 for means, 1 for sums.

    One estimate is from its values, and one from its weights. Both depend on the data.
    """
    ratio = second.samples / first.samples
    by_value = _logarithm(second.value, first.value, ratio)
    ours, theirs = first.terms[0], second.terms[0]
    while common := ours.inputs.keys() & theirs.inputs.keys():
        ours, theirs = ours.inputs[min(common)], theirs.inputs[min(common)]
        if _is_close(ours.weight * ratio, theirs.weight):  # the script multiplies by the size
            return 1.0, 1.0
    return by_value, 1 + _logarithm(theirs.weight, ours.weight, ratio)


def _logarithm(above: float, below: float, base: float) -> float:
    return math.log(above / below, base) if 0 < above * below < math.inf else math.nan


def leave_out_empty_means(loss: Tensor) -> bool:
    """Give a mean over no values the gradient 0. Return whether `loss` has such a mean."""
    empty = []

    def passes(edge: Edge, gradient: Tensor) -> bool:
        if graph.is_opaque(edge.node):
            return False
        divides = edge.node.name().startswith("Div")
        count = getattr(edge.node, "_saved_other" if divides else "_saved_total_weight", None)
        is_count = count is not None and (divides or edge.node._saved_reduction == TORCH_MEAN)
        if not edge.size or (is_count and not torch.as_tensor(count).all()):
            empty.append(edge.node)
        return _uniform_weights(gradient) is not None

    for _ in graph.flow(Edge.of(loss), torch.ones_like(loss), passes):
        pass
    for node in empty:
        node.register_hook(_finite_gradients)
    return bool(empty)


def _finite_gradients(gradients: tuple[Tensor | None, ...], _: object) -> tuple[Tensor | None, ...]:
    return tuple(None if each is None else each.nan_to_num(0, 0, 0) for each in gradients)
