"""Measure whether a loss compares the samples of a batch, as contrastive and ranking losses do.

A loss adds up many values. The gradient of a single one is followed to the model's output. If it
arrives at several samples, a part of the batch would have another loss.

A sum over the batch inside the loss, as in Dice, does not count: a part estimates it. `scale`
notices such losses.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from decent.user_scripts.losses import graph
from decent.user_scripts.losses.graph import GraphTensor

PICKS = 0.1, 0.5, 0.9
"""Which of the values are followed, from the first (0) to the last (1)."""
MOST_SUMS = 16
"""that are looked into, for each pick"""


def couples_samples(terms: Sequence[GraphTensor], samples: int) -> bool:
    """Return whether `terms` compare some of the `samples` of their batch with each other."""
    for pick in PICKS:
        sums = [(terms[int(pick * len(terms))], 0)]
        for _ in range(MOST_SUMS):
            if sums and _follow_value(*sums.pop(0), samples, pick, sums):
                return True
    return False


def _follow_value(
    start: GraphTensor, index: int, samples: int, pick: float, sums: list[tuple[GraphTensor, int]]
) -> bool:
    """Return whether one value of a tensor depends on several samples.

    Where it is a further sum over the batch, add one of that sum's values to `sums`.
    """
    summed = set[GraphTensor]()

    def passes(edge: GraphTensor, gradient: Tensor) -> bool:
        if edge.size == 1:
            summed.update(each for each in edge.inputs if each.size > 1)
        elif edge not in summed and len(gradient) > 1 and (gradient == gradient[:1]).all():
            summed.add(edge)
        is_batch = edge.shape[:1] == (samples,) and samples not in edge.shape[1:]
        return edge not in summed and not (is_batch and _has_several_samples(gradient, samples))

    for edge, gradient in graph.flow(start, _unit_vector(start, index), passes):
        if edge in summed:
            if gradient.any():
                sums.append((edge, _pick_value(gradient, pick)))
        elif _has_several_samples(gradient, samples):
            return True
    return False


def _unit_vector(edge: GraphTensor, index: int) -> Tensor:
    metadata = edge.node._input_metadata[edge.number]
    vector = torch.zeros(edge.size, dtype=metadata.dtype, device=metadata.device)
    vector[index] = 1
    return vector.view(edge.shape)


def _pick_value(gradient: Tensor, pick: float) -> int:
    """Return the flat index of a value that has a gradient."""
    index = 0
    for size in gradient.shape:
        rows = gradient.reshape(size, -1).any(1).nonzero()
        row = int(rows[int(pick * len(rows))])
        gradient = gradient[row]
        index = index * size + row
        pick = (pick + 0.5) % 1  # on a diagonal, a sample would meet only itself
    return index


def _has_several_samples(gradient: Tensor, samples: int) -> bool:
    """Return whether `gradient` has rows for each sample, and fills those of two or more."""
    if gradient.ndim > 2 and len(gradient) != samples == gradient.shape[1]:  # time comes first
        gradient = gradient.transpose(0, 1)
    if gradient.numel() < samples or len(gradient) % samples:
        return False
    filled = int((gradient.reshape(len(gradient), -1).abs().amax(1) > 0).sum())
    return filled >= 2 * len(gradient) // samples
