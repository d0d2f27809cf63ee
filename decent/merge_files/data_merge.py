"""Merges that need data besides the weights: the training data of each model, or held-out data.

**Fisher merging** weights each value by how much the loss of each model depends on it, which the
diagonal of the Fisher information measures. Source: Matena & Raffel, "Merging Models with
Fisher-Weighted Averaging" (NeurIPS 2022), with the labels of the data.

    F_i = mean over samples of (∇ loss)²          x̄ = Σ_i F_i·x_i / Σ_i F_i

**RegMean** merges linear layers so that their outputs are as close as possible to those of each
model on its own data. G_i is the Gram matrix of the layer's inputs, with its off-diagonal elements
scaled down slightly; no other information about the data is needed. All other parameters become
their mean. Source: Jin, Ren, Preotiuc-Pietro & Cheng, "Dataless Knowledge Fusion by Merging Weights
of Language Models" (ICLR 2023), equations 2 and 3.

    G_i = X_iᵀX_i over the layer's inputs         W = (Σ_i G_i)⁻¹ Σ_i G_i·W_i

**Greedy soup** is the mean of those models that improve it on held-out data. Source: Wortsman et
al., "Model Soups" (ICML 2022), Recipe 1.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import unfold

from decent.model.modules import evaluation_mode
from decent.model.vector import learnable_parameters

Tensors = Mapping[str, Tensor]
SMALLEST = 1e-6
"""added to weights, relative to the largest importance or the mean diagonal, so that values on
which no model depends become the mean"""


def fisher_information(
    model: nn.Module, loss: Callable[[nn.Module, Any], Tensor], samples: Iterable[Any]
) -> Tensor:
    """Return the diagonal of the Fisher information F [d], scaled to mean 1.

    Each of the `samples` is a batch of one.
    """
    parameters = [*learnable_parameters(model).values()]
    total = None
    with evaluation_mode(model), torch.enable_grad():
        for sample in samples:
            gradients = torch.autograd.grad(loss(model, sample), parameters)
            squares = torch.cat([each.reshape(-1).double() ** 2 for each in gradients])
            total = squares if total is None else total + squares
    assert total is not None
    return total / max(float(total.mean()), 1e-300)


def fisher_mean(points: Sequence[Tensor], importances: Sequence[Tensor]) -> Tensor:
    """Return the mean [d] of `points`, each value weighted by its importance to each model."""
    largest = float(max(map(torch.max, importances)))
    weights = torch.stack([*importances]).double() + SMALLEST * largest
    return (weights * torch.stack([*points]).double()).sum(0) / weights.sum(0)


def gram_matrices(
    model: nn.Module, batches: Iterable[Any], forward: Callable[[nn.Module, Any], object]
) -> dict[str, Tensor]:
    """Return the Gram matrix of each linear or convolution layer's inputs, by weight name.

    `forward(model, batch)` runs the model on each of the `batches`.
    """
    found: dict[str, Tensor] = {}
    with ExitStack() as hooks, evaluation_mode(model):
        for name, layer in model.named_modules():
            if isinstance(layer, nn.Linear) or (isinstance(layer, nn.Conv2d) and layer.groups == 1):
                accumulate = partial(_accumulate_gram_matrix, found, f"{name}.weight".lstrip("."))
                hooks.enter_context(layer.register_forward_pre_hook(accumulate))
        for batch in batches:
            forward(model, batch)
    return found


def _accumulate_gram_matrix(
    grams: dict[str, Tensor], name: str, module: nn.Module, inputs: tuple[Tensor, ...]
) -> None:
    X = inputs[0].double()
    if isinstance(module, nn.Conv2d):
        padding: Any = module.padding
        if isinstance(padding, str) or module.padding_mode != "zeros":
            return  # `unfold` does not support these
        X = unfold(X, module.kernel_size, module.dilation, padding, module.stride).mT
    X = X.reshape(-1, X.shape[-1])
    grams[name] = grams.get(name, 0.0) + X.T @ X


def regression_mean(
    models: Sequence[Tensors], grams: Sequence[Tensors], scale: float = 0.9
) -> dict[str, Tensor]:
    """Return the RegMean of the parameters of `models`.

    `grams` has the `gram_matrices` of each model; their off-diagonal elements are multiplied by
    `scale`.
    """
    found = {}
    for name, first in models[0].items():
        each = torch.stack([model[name].double() for model in models])
        if name in grams[0]:
            G = torch.stack([gram[name] for gram in grams])
            diagonal = G.diagonal(dim1=1, dim2=2)
            G = scale * G + torch.diag_embed((1 - scale) * diagonal + SMALLEST * diagonal.mean())
            weights = each.flatten(2).mT  # [n, inputs, outputs]
            merged = torch.linalg.solve(G.sum(0), (G @ weights).sum(0)).T.reshape(first.shape)
        else:
            merged = each.mean(0)
        found[name] = merged.to(first.dtype)
    return found


def greedy_soup(points: Tensor, measure: Callable[[Tensor], float]) -> Tensor:
    """Return a greedy model soup: average `points` [n, d], best first, skipping any that hurt.

    `measure` returns how good a point is on held-out data; higher is better.
    """
    scores = torch.tensor([measure(point) for point in points])
    order = scores.argsort(descending=True, stable=True)
    soup = points[order[0]]
    best = float(scores[order[0]])
    count = 1
    for point in points[order[1:]]:
        candidate = soup + (point - soup) / (count + 1)
        score = measure(candidate)
        if score >= best:
            soup = candidate
            best = score
            count += 1
    return soup
