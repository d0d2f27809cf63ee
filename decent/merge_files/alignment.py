"""Git Re-Basin: permute the hidden units of one model so that they match those of another.

Hidden units can be permuted without changing what a network computes. So two models that were
trained independently may be similar except for the order of their units. For each layer in turn,
the permutation is chosen that makes the weights most similar, Σ ⟨A, B⟩ over all tensors that it
affects, which is a linear assignment problem. This is repeated until no layer changes. Source:
Ainsworth, Hayase & Srinivasa, "Git Re-Basin" (ICLR 2023), Algorithm 1.

Which tensors a layer affects follows from their shapes, for networks that are a chain of layers:
the outputs of one layer (rows of its weight, its bias, the norms after it) are the inputs of the
next, also through a flattening. If a norm works on groups of channels, permuting them slightly
changes what the network computes.
"""

import math
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from decent.errors import ModelError

Order = NDArray[np.int64]
"""a permutation: the old index of each new position"""
ROUNDS = 100
"""passes over all layers, at most"""
CHAIN_REMEDY = "align only networks whose layers form a chain"


class NeuronAxis(NamedTuple):
    """A tensor dimension that indexes a layer's neurons, with `span` entries per neuron."""

    name: str
    dim: int
    span: int = 1


def hidden_layers(shapes: Mapping[str, tuple[int, ...]]) -> list[list[NeuronAxis]]:
    """Return for each hidden layer the tensor dimensions that index its neurons.

    `shapes` are those of all tensors, in the order of the network. Raises ModelError if the layers
    do not form a chain.
    """
    found: list[list[NeuronAxis]] = []
    size = 0  # outputs of the previous weight
    for name, shape in shapes.items():
        if len(shape) >= 2:
            span = shape[1] // size if size else 1
            if size and span * size != shape[1]:
                raise ModelError(
                    f"{name} takes {shape[1]} inputs, but the layer before it has {size} outputs",
                    remedy=CHAIN_REMEDY,
                )
            if found:
                found[-1].append(NeuronAxis(name, 1, span))
            found.append([NeuronAxis(name, 0)])
            size = shape[0]
        elif shape == (size,):
            found[-1].append(NeuronAxis(name, 0))
        elif math.prod(shape) > 1:
            raise ModelError(
                f"{name} has shape {[*shape]}, but the layer before it has {size} outputs",
                remedy=CHAIN_REMEDY,
            )
    return found[:-1]  # the network's outputs keep their order


def find_permutations(
    reference: Mapping[str, Tensor], model: Mapping[str, Tensor]
) -> dict[NeuronAxis, Order]:
    """Return the permutations, by axis, that align the units of `model` with `reference`."""
    shapes = {name: tuple(tensor.shape) for name, tensor in reference.items()}
    target = {name: tensor.cpu().double().numpy() for name, tensor in reference.items()}
    current = {name: tensor.cpu().double().numpy() for name, tensor in model.items()}
    layers = hidden_layers(shapes)
    found = [np.arange(shapes[axes[0].name][0]) for axes in layers]
    for _ in range(ROUNDS):
        changed = False
        for k, axes in enumerate(layers):
            order = _best_permutation(target, current, axes)
            if not np.array_equal(order, np.arange(len(order))):
                changed = True
                found[k] = found[k][order]
                for axis in axes:
                    index = expand_permutation(order, axis)
                    current[axis.name] = np.take(current[axis.name], index, axis.dim)
        if not changed:
            break
    return {axis: order for axes, order in zip(layers, found, strict=True) for axis in axes}


def _best_permutation(
    target: Mapping[str, NDArray[np.float64]],
    current: Mapping[str, NDArray[np.float64]],
    axes: list[NeuronAxis],
) -> Order:
    """Return the permutation of one layer that makes `current` most similar to `target`."""
    from scipy.optimize import linear_sum_assignment  # here, as importing it takes a second

    similarity = sum(
        _as_unit_matrix(target[a.name], a) @ _as_unit_matrix(current[a.name], a).T for a in axes
    )
    order: Order = linear_sum_assignment(similarity, maximize=True)[1]
    return order


def _as_unit_matrix(values: NDArray[np.float64], axis: NeuronAxis) -> NDArray[np.float64]:
    """Return `values` as a matrix [units, entries of each unit]."""
    count = values.shape[axis.dim] // axis.span
    return np.moveaxis(values, axis.dim, 0).reshape(count, -1)


def expand_permutation(order: Order, axis: NeuronAxis) -> Order:
    """Expand a permutation of neurons to one of tensor indices, `axis.span` for each neuron."""
    return (order[:, None] * axis.span + np.arange(axis.span)).reshape(-1)


def reorder_tensor(name: str, tensor: Tensor, orders: Mapping[NeuronAxis, Order]) -> Tensor:
    """Return a tensor of the model, called `name`, with its units permuted by `orders`."""
    for axis, order in orders.items():
        if axis.name == name:
            tensor = tensor[(slice(None),) * axis.dim + (expand_permutation(order, axis),)]
    return tensor
