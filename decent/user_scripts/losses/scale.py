"""Measure how the weight of a sample in a loss changes with the number of samples.

Where a loss adds up values, all of them have the same gradient: that is their weight. It is read on
two batches of different sizes. In a sum it stays the same, and in a mean it falls with the size,
however the script has written either. The data do not matter, so one step is enough.
"""

import math
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import islice

import torch
from torch import Tensor

from decent.user_scripts.losses import graph
from decent.user_scripts.losses.graph import GraphTensor
from decent.user_scripts.losses.terms import LossTerms, TermGroup

TORCH_MEAN = 1
"""torch's number for reduction="mean"; 0 is "none\""""
TOLERANCE = 0.015
"""covers the rounding of bfloat16"""
MOST_SHAPES = 1000
"""tensors that are looked at to find out whether a term depends on the batch"""


class Scale(Enum):
    """How a term of the loss depends on the size of the batch."""

    MEAN = auto()
    SUM = auto()
    COUNTED = auto()
    """a mean over tokens or labels, of which samples have different numbers"""
    SHARED = auto()
    """a penalty that is divided by the number of samples"""
    MIXED = auto()
    """both means and sums, which no single factor fits"""
    UNCHANGED = auto()
    UNCLEAR = auto()


@dataclass
class Weights:
    """A tensor in which `count` values have the same `weight`, and all others have none."""

    weight: float
    count: float
    inputs: dict[int, Weights] = field(default_factory=dict)
    """the operands for which that holds too, by their positions"""
    is_scaled: bool = False
    """whether it is its operand times a number"""

    def __iter__(self) -> Iterator[Weights]:
        yield self
        for each in self.inputs.values():
            yield from each


class TermWeights:
    """The weights in one `group` of the `terms` of a `loss`, on a batch of so many `samples`."""

    def __init__(self, loss: Tensor, terms: LossTerms, group: TermGroup, samples: int) -> None:
        self.samples = samples
        self.value = loss.item()
        self.factors = group.factors
        self.has_pairs = False
        """whether a tensor has both a row and a column for each sample"""
        self.is_weight = all(map(graph.is_weight, group.edges))
        start = GraphTensor.of(loss), torch.ones_like(loss)
        reached = dict(graph.flow(*start, lambda edge, _: edge in terms.combining))
        self.is_opaque = any(e not in reached or graph.is_opaque(e.node) for e in group.edges)
        """whether compiled code, or a custom function, reduces the samples"""
        self.terms = []
        for term in group.edges:
            weights = self._read(term, reached[term], set()) if term in reached else None
            self.terms.append(weights or Weights(math.nan, 1))
        has_values = any(each.size for term in group.edges for each in term.inputs)
        has_weights = any(each.count for each in self.terms)
        self.is_blank = not (has_values and has_weights and 0 < abs(self.value) < math.inf)
        """whether this batch shows nothing, because it has no labels for the terms"""
        tensors = [*islice(graph.walk(group.edges[-1]), MOST_SHAPES)]
        is_hidden = any(graph.is_custom(each.node) for each in tensors)
        self._shapes = None if is_hidden else (len(group.edges), [each.shape for each in tensors])
        shows_weights = any(each.count != 1 for term in self.terms for each in term)
        is_alone = len(terms.groups) == len(self.terms) == 1
        if is_alone and self.value and not self.is_opaque and not shows_weights:
            # Norms and dot products show no weight. If L = w·Σe², it is |∇L|² / 4L.
            outputs = graph.flow(*start, lambda *_: True)
            squares = sum(float(each.abs().float().square().sum()) for _, each in outputs)
            self.terms[0].inputs[-1] = Weights(squares / abs(4 * self.value), samples)

    @property
    def is_plain_mean(self) -> bool:
        """True if the weights of each term add up to 1."""
        return all(
            any(each.count > 1 and is_close(each.weight * each.count, 1) for each in term)
            for term in self.terms
        )

    @property
    def total_weight(self) -> float:
        """The sum of the weights of all values that the terms add up; NaN if some show none."""
        least = min(2, self.samples)
        return sum(
            next((each.weight * each.count for each in term if each.count >= least), math.nan)
            for term in self.terms
        )

    def has_shapes_of(self, other: TermWeights) -> bool:
        """Return whether the terms were computed from tensors of the same shapes in `other`."""
        return self._shapes is not None and self._shapes == other._shapes

    def _read(self, edge: GraphTensor, gradient: Tensor, seen: set[GraphTensor]) -> Weights | None:
        weights = uniform_weights(gradient)
        if weights is None or not weights.count or edge in seen or len(seen) > graph.DEPTH:
            return weights
        seen.add(edge)
        pairs = self.samples, self.samples
        self.has_pairs |= self.samples > 1 and any(each.shape == pairs for each in edge.inputs)
        if graph.is_model_output(edge):
            return weights
        if reduction := getattr(edge.node, "_saved_reduction", 0):
            # The loss functions of torch reduce inside one operation, and tell how.
            count = float(getattr(edge.node, "_saved_total_weight", edge.inputs[0].size))
            divisor = count if reduction == TORCH_MEAN and count else 1
            weights.inputs[0] = Weights(weights.weight / divisor, count)
            return weights
        weights.is_scaled = graph.factor_of(edge.node) is not None
        for position, operand in enumerate(graph.step_back(edge.node, {edge.number: gradient})):
            if (found := self._read(*operand, seen)) and found.count:
                weights.inputs[position] = found
        return weights


def uniform_weights(gradient: Tensor) -> Weights | None:
    count = int(gradient.count_nonzero())
    if not count:
        return Weights(0.0, 0)
    sizes = gradient.abs()
    weight = sizes.max()
    return Weights(float(weight), count) if (sizes == weight).count_nonzero() == count else None


def compare(first: TermWeights, second: TermWeights) -> Scale:
    """Return the scale that a group of terms shows on two batches of different sizes."""
    ratio = second.samples / first.samples
    if first.has_shapes_of(second):
        factors = zip(first.factors, second.factors, strict=True)
        return _one_for_all({_compare_penalty(*each, ratio) for each in factors})
    shown = Scale.UNCLEAR
    follows_batch = (len(second.terms) > len(first.terms)) == (ratio > 1)
    if len(first.terms) == len(second.terms):
        pairs = zip(first.terms, second.terms, strict=True)
        shown = _one_for_all({_compare(*each, ratio) for each in pairs})
    elif follows_batch and len({*first.factors}) == len({*second.factors}) == 1:
        shown = _compare(_as_one(first.terms), _as_one(second.terms), ratio)
    is_blend = len(first.terms) + len(second.terms) > 2 and shown in (Scale.UNCLEAR, Scale.MIXED)
    if is_blend and math.isclose(first.total_weight, second.total_weight, rel_tol=1e-5):
        return Scale.MEAN  # as in mixup, the terms only trade weight with each other
    return shown


def _compare_penalty(first: float, second: float, ratio: float) -> Scale:
    """Compare the factors of a term that is computed without the batch."""
    scales = {Scale.MEAN: 1, Scale.SUM: ratio, Scale.SHARED: 1 / ratio}
    return next((k for k, v in scales.items() if is_close(first * v, second)), Scale.UNCLEAR)


def _one_for_all(scales: set[Scale]) -> Scale:
    """Return the scale of tensors that can only get the same factor."""
    if Scale.MIXED in scales or {Scale.MEAN, Scale.SUM} <= scales:
        return Scale.MIXED
    return Scale.UNCHANGED if scales == {Scale.UNCHANGED} else combine(scales)


def _as_one(terms: list[Weights]) -> Weights:
    return Weights(terms[0].weight, len(terms), {0: terms[0]})


def _compare(first: Weights, second: Weights, ratio: float) -> Scale:
    """Compare a tensor with itself on `ratio` times the samples. Its operands know better."""
    common = first.inputs.keys() & second.inputs.keys()
    deeper = {_compare(first.inputs[k], second.inputs[k], ratio) for k in common}
    if clear := deeper - {Scale.UNCHANGED, Scale.UNCLEAR}:
        return _one_for_all(clear)
    if not (first.count and second.count and math.isfinite(second.weight)):
        return Scale.UNCHANGED
    if Scale.UNCLEAR in deeper and (first.is_scaled or first.count == second.count):
        return Scale.UNCLEAR
    if is_close(first.weight, second.weight):
        return Scale.UNCHANGED if first.count == second.count else Scale.SUM
    if is_close(first.weight, second.weight * ratio):
        return Scale.MEAN
    if is_close(first.weight * first.count, second.weight * second.count):
        return Scale.COUNTED
    return Scale.UNCLEAR


def is_close(first: float, second: float) -> bool:
    return math.isclose(first, second, rel_tol=TOLERANCE)


def combine(scales: Collection[Scale]) -> Scale:
    """Return what several comparisons show together. A count can look like anything, by chance."""
    shown = {*scales} - {Scale.UNCHANGED}
    if Scale.COUNTED in shown and Scale.UNCLEAR not in shown:
        return Scale.COUNTED
    return shown.pop() if len(shown) == 1 else Scale.UNCLEAR


def growth(first: TermWeights, second: TermWeights) -> tuple[float, float]:
    """Estimate the power of the batch's size with which a loss grows: 0 for means, 1 for sums.

    One estimate is from its values, and one from its weights. Both depend on the data.
    """
    ratio = second.samples / first.samples
    by_value = _logarithm(second.value, first.value, ratio)
    ours, theirs = first.terms[0], second.terms[0]
    while common := ours.inputs.keys() & theirs.inputs.keys():
        ours, theirs = ours.inputs[min(common)], theirs.inputs[min(common)]
        if is_close(ours.weight * ratio, theirs.weight):  # the script multiplies by the size
            return 1.0, 1.0
    return by_value, 1 + _logarithm(theirs.weight, ours.weight, ratio)


def _logarithm(above: float, below: float, base: float) -> float:
    return math.log(above / below, base) if 0 < above * below < math.inf else math.nan
