"""Merge what a model holds besides its learnable parameters: buffers and frozen parameters.

The flat vector holds only the learnable parameters. All other tensors of a model belong to one of
these kinds. The kinds follow from names alone, so models in memory and in files are treated alike:

- norm statistics, `running_mean` with `running_var`: see `norms` and `merge.norm_statistics`;
- the vectors `u` and `v` of spectral norm: computed again for the merged weight, see `norms`;
- other floating-point and complex buffers, such as EMA codebooks or position tables: the weighted
  mean (`merge.buffers = "average"`), or each worker's own (`"local"`);
- frozen parameters: treated like buffers, but each worker keeps those that it has in a precision
  of its own;
- integers and flags: each worker keeps its own; the merged file has those of the lowest worker.

Tensors that are equal at all workers stay unchanged, to the bit, and are not sent: the workers
first compare a digest of each tensor. Buffers that are not saved (`persistent=False`) stay local.
"""

import hashlib
import re
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from decent.config import MergeTable
from decent.errors import ModelError
from decent.files.worker_log import say
from decent.model.frozen import quantised_or_offloaded_names
from decent.model.memory import digest_tensors
from decent.model.modules import without_wrapper_prefix
from decent.model.norms import (
    dimension_in_model,
    layers_with_statistics,
    leading_singular_vectors,
    recalibrate,
    spectral_norms,
)
from decent.model.vector import learnable_parameters

Vector = NDArray[np.float64]
Tensors = dict[str, Tensor]
Mean = Callable[[Iterable[Vector], Sequence[float]], Vector]
"""takes vectors and their weights to the weighted mean over all workers"""

MEAN = "running_mean"
VARIANCE = "running_var"

NORMS = "norm statistics"
SPECTRAL = "spectral norm"
BUFFERS = "buffers"
FROZEN = "frozen parameters"
INTEGERS = "whole numbers"
NOT_SAVED = "not in files"
KINDS = (NORMS, SPECTRAL, BUFFERS, FROZEN, INTEGERS, NOT_SAVED)
"""the kinds of tensors, as results name them"""

DIGEST_BITS = 64


def running_mean_of(variance: str, names: Collection[str]) -> str | None:
    """Return the name of the running mean that belongs to the running `variance`.

    None if `variance` is another tensor, or if its mean is not among `names`.
    """
    stem = variance.removesuffix(VARIANCE)
    if stem == variance or stem + MEAN not in names:
        return None
    return stem + MEAN


def saved_buffers(model: nn.Module) -> Tensors:
    """Return the buffers that belong to the `state_dict` of `model`."""
    not_saved = {
        id(module._buffers.get(name))
        for module in model.modules()
        for name in module._non_persistent_buffers_set
    }
    return {name: each for name, each in model.named_buffers() if id(each) not in not_saved}


def tensors_by_kind(model: nn.Module) -> dict[str, Tensors]:
    """Group the buffers and frozen parameters of `model` by kind, such as norm statistics."""
    parameters = dict(model.named_parameters())
    buffers = dict(model.named_buffers())
    frozen = {name: each for name, each in parameters.items() if not each.requires_grad}
    saved = saved_buffers(model)
    spectral = {name for norm in spectral_norms({*saved, *parameters}) for name in (norm.u, norm.v)}
    statistics = set[str]()
    for name in saved:
        if mean := running_mean_of(name, saved):
            statistics |= {mean, name}

    def kind_of(name: str, tensor: Tensor) -> str:
        if name in buffers and name not in saved:
            return NOT_SAVED
        if not (tensor.is_floating_point() or tensor.is_complex()):
            return INTEGERS
        if name in frozen:
            return FROZEN
        if name in statistics:
            return NORMS
        if name in spectral:
            return SPECTRAL
        return BUFFERS

    found: dict[str, Tensors] = {kind: {} for kind in KINDS}
    for name, tensor in {**buffers, **frozen}.items():
        found[kind_of(name, tensor)][name] = tensor
    return found


def averaged_tensors(model: nn.Module, table: MergeTable, without: Collection[str] = ()) -> Tensors:
    """Return the buffers and frozen parameters to average, except those named in `without`."""
    kinds = tensors_by_kind(model)
    found: Tensors = {}
    if table.norm_statistics != "local":
        found |= kinds[NORMS]
    if table.buffers != "local":
        found |= kinds[BUFFERS] | kinds[FROZEN]
    left_out = {*without, *quantised_or_offloaded_names(model)}
    return {
        name: each
        for name, each in found.items()
        if without_wrapper_prefix(model, name) not in left_out
    }


def describe_tensors(model: nn.Module, table: MergeTable) -> dict[str, str]:
    """Return the dtype and shape of each tensor that must match at all workers, by name.

    These are the learnable parameters, in order, and the tensors that are averaged besides them.
    """
    parameters = _describe_shapes(model, {**learnable_parameters(model)})
    found = {name: f"learnable, {shape}" for name, shape in parameters.items()}
    return found | _describe_shapes(model, averaged_tensors(model, table))


def without_precision(description: str) -> str:
    """Replace bfloat16, float16 and float32 with "float" in the description of a tensor."""
    return re.sub(r"^(bfloat16|float16|float32)\b", "float", description)


def flatten_tensors(tensors: Tensors) -> Vector:
    """Return the values of `tensors` as one vector that can be averaged.

    A variance is represented by E[x²] = σ² + μ², whose mean is that of the pooled data.
    """
    flats = [np.empty(0)]
    for name, tensor in tensors.items():
        values = _flat_float64(tensor)
        if mean := running_mean_of(name, tensors):
            values = values + _flat_float64(tensors[mean]) ** 2
        flats.append(values)
    return np.concatenate(flats)


def restore_tensors(tensors: Tensors, vector: NDArray[np.floating]) -> None:
    """Copy `vector`, made by `flatten_tensors` or a mean of such vectors, into `tensors`."""
    sizes = [_flat_float64(tensor).size for tensor in tensors.values()]
    if vector.shape != (sum(sizes),):
        raise ModelError(
            f"a vector of shape {vector.shape} does not fit the model's buffers, which have "
            f"{sum(sizes)} values",
            remedy="check that all workers have the same model",
        )
    if not tensors:
        return
    flats = dict(zip(tensors, np.split(vector, np.cumsum(sizes)[:-1]), strict=True))
    with torch.no_grad():
        for name, tensor in tensors.items():
            values = flats[name]
            if mean := running_mean_of(name, tensors):
                with np.errstate(invalid="ignore"):  # infinities stay infinite
                    values = np.maximum(values - flats[mean] ** 2, 0)
            view = torch.view_as_real(tensor) if tensor.is_complex() else tensor
            view.copy_(torch.tensor(values, dtype=view.dtype, device="cpu").view(view.shape))


def update_spectral_norms(model: nn.Module) -> None:
    """Compute the vectors of each spectral norm for the current weights of `model`."""
    tensors = {**dict(model.named_parameters()), **dict(model.named_buffers())}
    for norm in spectral_norms(tensors):
        weight = tensors[norm.weight]
        u = tensors[norm.u]
        v = tensors[norm.v]
        dim = dimension_in_model(model, norm)
        if dim is not None and torch.isfinite(weight).all():
            new_u, new_v = leading_singular_vectors(weight, dim, u)
            with torch.no_grad():
                u.copy_(new_u.to(u.dtype))
                v.copy_(new_v.to(v.dtype))


class WeightedModel(NamedTuple):
    """A worker's model and its weight, for merging buffers. The parameters are merged already.

    Norm statistics are measured on `batches`, if given, with `forward` (see `norms.recalibrate`).
    The parameters with the plain names in `base` are still those with which all workers began.
    """

    model: nn.Module
    weight: float = 1.0
    batches: Iterable[Any] | None = None
    forward: Callable[[nn.Module, Any], object] | None = None
    base: Collection[str] = ()


def merge_buffers(
    replicas: Sequence[WeightedModel], table: MergeTable, mean: Mean, workers: int
) -> dict[str, dict[str, Any]]:
    """Merge the buffers and frozen parameters of the models of `workers` workers.

    `replicas` are the models in this process: one in a real worker, all in a simulation.
    `mean(vectors, weights)` takes their vectors to the mean over all workers, all of which call it
    in the same order. Returns a `buffer_merge_report`.
    """
    averaged = [averaged_tensors(each.model, table, each.base) for each in replicas]
    first = replicas[0]
    measured = (
        table.norm_statistics == "recalibrate"
        and bool(layers_with_statistics(first.model))
        and first.batches is not None
    )
    if measured:
        for replica in replicas:
            recalibrate(replica.model, replica.batches or (), replica.forward)
    same_shapes = True
    if averaged[0] and workers > 1:
        shapes = [
            _digests_of_shapes(replica.model, tensors)
            for replica, tensors in zip(replicas, averaged, strict=True)
        ]
        same_shapes, same_precisions = _equal_across_workers(shapes, mean, workers).tolist()
        if same_shapes and not same_precisions:
            averaged = _without_mixed_precision_frozen(replicas, averaged, mean, workers)
        if same_shapes and averaged[0]:
            _average_differing_tensors(replicas, averaged, mean, workers)
    for replica in replicas:
        update_spectral_norms(replica.model)
    return buffer_merge_report(first.model, table, measured, same_shapes)


def _digests_of_shapes(model: nn.Module, tensors: Tensors) -> list[bytes]:
    """Hash the tensors' names, shapes and dtypes twice: without float precision, and with it."""
    exact = _describe_shapes(model, tensors)
    rough = {name: without_precision(each) for name, each in exact.items()}
    return [hashlib.blake2b(repr(each).encode()).digest() for each in (rough, exact)]


def _without_mixed_precision_frozen(
    replicas: Sequence[WeightedModel], averaged: Sequence[Tensors], mean: Mean, workers: int
) -> list[Tensors]:
    """Leave out the frozen parameters whose precision differs between the workers."""
    frozen = tensors_by_kind(replicas[0].model)[FROZEN]
    dtypes = (
        [hashlib.blake2b(str(each.dtype).encode()).digest() for each in tensors.values()]
        for tensors in averaged
    )
    equal = dict(zip(averaged[0], _equal_across_workers(dtypes, mean, workers), strict=True))
    return [
        {name: each for name, each in tensors.items() if equal[name] or name not in frozen}
        for tensors in averaged
    ]


def _average_differing_tensors(
    replicas: Sequence[WeightedModel], averaged: Sequence[Tensors], mean: Mean, workers: int
) -> None:
    """Average the tensors whose values differ between workers."""
    digests = ([_tensor_digest(name, tensors) for name in tensors] for tensors in averaged)
    equal = dict(zip(averaged[0], _equal_across_workers(digests, mean, workers), strict=True))
    different = [{n: t for n, t in tensors.items() if not equal[n]} for tensors in averaged]
    if different[0]:
        vectors = []
        weights = []
        for replica, tensors in zip(replicas, different, strict=True):
            spoilt = _non_finite_norm_statistic(tensors)
            if spoilt:
                say(f"{spoilt} is not finite: the buffers of the other workers are used")
            vector = flatten_tensors(tensors)
            vectors.append(np.zeros_like(vector) if spoilt else vector)
            weights.append(0.0 if spoilt else replica.weight)
        merged = mean(vectors, weights)
        for tensors in different:
            restore_tensors(tensors, merged)


def _non_finite_norm_statistic(tensors: Tensors) -> str:
    """Return the name of a running mean or variance with NaN or infinity; "" if there is none."""
    for name, tensor in tensors.items():
        if name.endswith((MEAN, VARIANCE)) and not tensor.isfinite().all():
            return name
    return ""


def buffer_merge_report(
    model: nn.Module, table: MergeTable, measured: bool, same_shapes: bool = True
) -> dict[str, dict[str, Any]]:
    """Report how each kind of buffer of `model` was merged, and how many tensors it has.

    `measured` says whether norm statistics were recalibrated.
    """
    average = "average"
    if not same_shapes:
        average = "local, because shapes differ between workers"
    norms = "local" if table.norm_statistics == "local" else average
    if measured:
        norms = f"measured again, {norms}"
    buffers = average if table.buffers == "average" else "local"
    policies = {
        NORMS: norms,
        SPECTRAL: "computed again",
        BUFFERS: buffers,
        FROZEN: buffers,
        INTEGERS: "the lowest worker's",
        NOT_SAVED: "local",
    }
    return {
        kind: {"policy": policies[kind], "tensors": len(tensors)}
        for kind, tensors in tensors_by_kind(model).items()
        if tensors
    }


def _equal_across_workers(
    digests: Iterable[list[bytes]], mean: Mean, workers: int
) -> NDArray[np.bool_]:
    """Check by an all-reduce which hashes are identical at all workers.

    `digests` has a list of hashes for each model in this process.

    Workers average the first bits of a digest as ±1. The mean is ±1 if all agree on a bit;
    otherwise it differs from ±1 by at least 2/n.
    """
    votes = list[Vector]()
    for own in digests:
        joined = b"".join(digest[: DIGEST_BITS // 8] for digest in own)
        votes.append(2 * np.unpackbits(np.frombuffer(joined, np.uint8)).astype(np.float64) - 1)
    agreement = np.abs(mean(votes, [1.0] * len(votes))).reshape(-1, DIGEST_BITS)
    return np.asarray((agreement > 1 - 1 / workers).all(axis=1))


def _describe_shapes(model: nn.Module, tensors: Tensors) -> dict[str, str]:
    return {
        without_wrapper_prefix(model, name): f"{str(each.dtype)[6:]} of shape {[*each.shape]}"
        for name, each in tensors.items()
    }


def _tensor_digest(name: str, tensors: Tensors) -> bytes:
    """Hash a tensor's values. A norm layer's running mean and variance are hashed together."""
    stem = name.removesuffix(VARIANCE).removesuffix(MEAN)
    both = [stem + MEAN, stem + VARIANCE]
    if not set(both) <= tensors.keys():
        both = [name]
    return digest_tensors(*(tensors[each] for each in both))


def _flat_float64(tensor: Tensor) -> Vector:
    """Return the values of `tensor` as a flat float64 array, complex ones as pairs."""
    flat = torch.view_as_real(tensor.detach()) if tensor.is_complex() else tensor.detach()
    values: Vector = flat.cpu().double().reshape(-1).numpy()
    return values
