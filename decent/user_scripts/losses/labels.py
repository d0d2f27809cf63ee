"""Weigh the parts of batches by their numbers of labels, and leave out those that have none."""

import math
from collections import deque
from collections.abc import Sequence
from statistics import fmean

import torch
from torch import Tensor

from decent.model.device_copies import LateReader
from decent.user_scripts.losses import graph
from decent.user_scripts.losses.graph import GraphTensor
from decent.user_scripts.losses.scale import TORCH_MEAN, uniform_weights
from decent.user_scripts.losses.terms import TermGroup

REMEMBERED = 96
"""parts whose numbers of labels stand for those of the other workers"""


class LabelCounts:
    """Counts the labels in the parts of one loss. Its first value was `value`."""

    def __init__(self, value: float) -> None:
        self.was_nan = False
        self._parts = 0
        self._empty = 0
        self._latest_value = value
        self._reader = LateReader()
        self._is_doubtful = False  # whether a value has been 0 or NaN
        self._is_empty = False  # the latest part
        self._counts = deque[float](maxlen=REMEMBERED)  # labels per sample, times a constant

    def add_skipped(self, count: int) -> None:
        self._parts += count
        self._empty += count
        self._counts += [0.0] * count

    def add(self, loss: Tensor, groups: Sequence[TermGroup], may_vary: bool) -> None:
        """Count the `loss` of a part, and leave it out if a lack of labels has made it NaN.

        That waits for a GPU only if the number of labels `may_vary`, or the `groups` of terms or
        an earlier value show that they can be missing.
        """
        self._parts += 1
        value = float(self._reader.read(loss.detach().as_subclass(Tensor).reshape(())))
        self._is_doubtful |= not value or math.isnan(value)
        if may_vary or self._is_doubtful or any(each.has_no_values for each in groups):
            value = loss.item()
        else:
            _replace_if_all_ignored(loss, groups, value)
        self._is_empty = not value  # the script may avoid the NaN itself
        if math.isnan(value) and _leave_out_empty_means(loss):
            self._is_empty = True
            self.was_nan = True
            loss.data.fill_(self._latest_value)  # or the script's sums of losses would be NaN
        elif value:
            self._latest_value = value
        self._empty += self._is_empty

    def factor(self, term: TermGroup, size: int, whole: int, is_counted: bool) -> float:
        """Return the weight of the latest part, which has `size` samples of a `whole` batch.

        If its `term` is a mean over labels, that is its expected share of the batch's labels,
        divided by its share of the samples. Earlier parts stand in for the rest of the batch.
        """
        share = size / whole
        if is_counted:
            own = 0.0 if self._is_empty else _divisor(term) / size
            earlier = [*self._counts]
            self._counts.append(own)
            if own and earlier:
                peers = max(1, round(1 / share - 1))
                rests = [fmean(earlier[k : k + peers]) for k in range(0, len(earlier), peers)]
                return fmean(own / (share * own + (1 - share) * each) for each in rests)
        if self.was_nan:  # so no whole batch is empty, or the script would fail alone
            return 1 / max(share, 1 - self._empty / (self._parts + 1))
        return 1.0


def _replace_if_all_ignored(loss: Tensor, groups: Sequence[TermGroup], value: float) -> None:
    """Let the device set `loss` to `value` if a cross-entropy has ignored all labels.

    Such a loss is NaN, but its gradient is 0.
    """
    for node in (edge.node for group in groups for edge in group.edges):
        if getattr(node, "_saved_reduction", 0) == TORCH_MEAN and not graph.is_opaque(node):
            count = getattr(node, "_saved_total_weight", None)
            if count is not None:
                loss.data.masked_fill_((count == 0).to(loss.device), value)


def _divisor(term: TermGroup) -> float:
    """Return the number by which a loss divides the sum of the values of its only `term`."""
    [edge] = term.edges
    count = 1.0
    is_mean = getattr(edge.node, "_saved_reduction", 0) == TORCH_MEAN
    if not graph.is_opaque(edge.node) and (is_mean or edge.node.name().startswith("Mean")):
        count = float(getattr(edge.node, "_saved_total_weight", edge.inputs[0].size))
    factors = [*term.factors, *term.inner_factors]
    return count / math.prod(each for each in factors if 0 < each < math.inf)


def _leave_out_empty_means(loss: Tensor) -> bool:
    """Give a mean over no values the gradient 0. Return whether `loss` has such a mean."""
    empty = []

    def passes(edge: GraphTensor, gradient: Tensor) -> bool:
        if graph.is_opaque(edge.node):
            return False
        divides = edge.node.name().startswith("Div")
        count = getattr(edge.node, "_saved_other" if divides else "_saved_total_weight", None)
        is_count = count is not None and (divides or edge.node._saved_reduction == TORCH_MEAN)
        if not edge.size or (is_count and not torch.as_tensor(count).all()):
            empty.append(edge.node)
        return uniform_weights(gradient) is not None

    for _ in graph.flow(GraphTensor.of(loss), torch.ones_like(loss), passes):
        pass
    for node in empty:
        node.register_hook(_finite_gradients)
    return bool(empty)


def _finite_gradients(gradients: tuple[Tensor | None, ...], _: object) -> tuple[Tensor | None, ...]:
    return tuple(None if each is None else each.nan_to_num(0, 0, 0) for each in gradients)
