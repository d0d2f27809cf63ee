"""Tell from the graph of a loss how it depends on the samples of a batch.

Autograd shows what a node has saved in attributes that begin with `_saved_`; torch's notes on
autograd describe them.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from torch import Tensor

SUM = 2
"""torch's number for reduction="sum\""""


def is_summed_loss(loss: Tensor) -> bool:
    """Return whether the loss is a sum over samples, or adds such a sum to other terms."""
    terms: list[Any] = [loss.grad_fn]
    while terms:
        node = terms.pop()
        if node is None:
            continue
        if node.name().startswith(("AddBackward", "SubBackward", "NegBackward")):
            terms += [each for each, _ in node.next_functions]
        elif getattr(node, "_saved_reduction", None) == SUM:
            return True
        elif node.name() == "SumBackward0":
            return not _is_weight(node)  # as in a penalty
    return False


def pairwise_matrix_sizes(loss: Tensor) -> set[int]:
    """Return the sizes n of the pairwise similarity or distance matrices in the graph of `loss`.

    A contrastive loss has one over the samples of a batch.
    """
    counts = set()
    for node in _nodes_of(loss):
        inputs = [each for each, _ in node.next_functions]
        if node.name() == "MmBackward0" and not any(map(_is_weight, inputs)):
            rows = node._saved_self_sym_sizes[0]
            columns = node._saved_mat2_sym_sizes[1]
        elif node.name().endswith(("CdistBackward0", "EuclideanDistBackward0")):
            rows, columns = node._saved_result.shape[-2:]
        else:
            continue
        if not columns % rows:
            counts.add(rows)
    return counts


def _is_weight(node: Any) -> bool:
    """Return whether an autograd `node` is a constant, or depends on a single parameter only."""
    while node is not None and len(node.next_functions) == 1:
        node = node.next_functions[0][0]
    return node is None or not node.next_functions


def _nodes_of(loss: Tensor) -> Iterator[Any]:
    left: list[Any] = [loss.grad_fn]
    seen = {None}
    while left:
        node = left.pop()
        if node not in seen:
            seen.add(node)
            yield node
            left += [each for each, _ in node.next_functions]
