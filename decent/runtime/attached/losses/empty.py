"""Leave out the parts of batches that have no labels, and give the others their weight."""

from __future__ import annotations

import math

import torch
from torch import Tensor

from decent.runtime.attached.losses import graph
from decent.runtime.attached.losses.graph import Edge
from decent.runtime.attached.losses.scale import TORCH_MEAN, uniform_weights


class EmptyParts:
    """Counts the parts on which one loss had no labels. Its first value was `value`."""

    def __init__(self, value: float) -> None:
        self.was_nan = False
        self._parts = 0
        self._empty = 0
        self._latest_value = value

    def add_skipped(self, count: int) -> None:
        self._parts += count
        self._empty += count

    def add(self, loss: Tensor) -> None:
        """Count the `loss` of a part, and leave it out if a lack of labels has made it NaN."""
        self._parts += 1
        value = loss.item()
        if math.isnan(value) and _leave_out_empty_means(loss):
            self._empty += 1
            self.was_nan = True
            loss.data.fill_(self._latest_value)  # or the script's sums of losses would be NaN
        elif not value:  # the script may avoid the NaN itself
            self._empty += 1
        else:
            self._latest_value = value

    def factor(self, share: float, is_counted: bool) -> float:
        """Return the factor that makes up for the parts without labels in batches with some."""
        empty = self._empty / (self._parts + 1)
        if self.was_nan:  # so no whole batch is empty, or the script would fail alone
            return 1 / max(share, 1 - empty)
        return (1 - math.pow(empty, 1 / share)) / (1 - empty) if is_counted else 1.0


def _leave_out_empty_means(loss: Tensor) -> bool:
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
        return uniform_weights(gradient) is not None

    for _ in graph.flow(Edge.of(loss), torch.ones_like(loss), passes):
        pass
    for node in empty:
        node.register_hook(_finite_gradients)
    return bool(empty)


def _finite_gradients(gradients: tuple[Tensor | None, ...], _: object) -> tuple[Tensor | None, ...]:
    return tuple(None if each is None else each.nan_to_num(0, 0, 0) for each in gradients)
