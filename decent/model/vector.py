"""The flat parameter vector: every learnable parameter of a model as a view of one 1-D array.

A worker's state is a vector of length d, and `bind_to_vector` moves the model into it: parameter p
of shape s becomes `vector[offset : offset + numel].view(s)`, in the order of
`model.named_parameters()`. A shared (tied) parameter appears once. Writing to the vector changes
the model, also from another process through shared memory, and an optimizer's step changes the
vector. The Parameter objects stay the same (only their `.data` moves), so optimizers, hooks and
tied modules keep working.

A parameter is learnable if `requires_grad` is set when the layout is made. The vector is float32,
or float64 if a parameter is float64. `bind_to_vector` accepts only parameters of the vector's
dtype; the model synchronisation of the runtime also accepts parameters of lower precision.
"""

import hashlib
import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from decent.errors import ModelError
from decent.model.low_rank import parameters_of_other_adapters
from decent.model.memory import local_shard, overlapping_pairs, overlaps_itself
from decent.model.modules import without_wrapper_prefix

Vector = NDArray[np.floating]
DTYPES = ("float32", "float64", "bfloat16", "float16")


@dataclass(frozen=True)
class Layout:
    """The names, shapes and order of a model's parameters in its flat parameter vector.

    Two models match if their layouts are equal.
    """

    names: tuple[str, ...]
    shapes: tuple[tuple[int, ...], ...]
    dtype: str  # of the vector
    no_product: frozenset[str] = field(default=frozenset(), compare=False, repr=False)
    """parameters of adapters that change a weight in another way than by one product B·A"""

    @classmethod
    def of(cls, model: nn.Module) -> Layout:
        """Return the layout of the learnable parameters of `model`.

        Raises ModelError if there are none, or if one has no shape or an unsupported dtype.
        """
        parameters = learnable_parameters(model)
        if not parameters:
            raise ModelError(
                "the model has no learnable parameters",
                remedy="set requires_grad on at least one of them",
            )
        for name, parameter in parameters.items():
            if is_lazy(parameter):
                raise ModelError(
                    f"parameter {name} has no shape yet",
                    remedy="run one batch through the model first",
                )
        names = tuple(without_wrapper_prefix(model, name) for name in parameters)
        shapes = tuple(tuple(parameter.shape) for parameter in parameters.values())
        others = {id(each) for each in parameters_of_other_adapters(model)}
        no_product = {
            without_wrapper_prefix(model, k) for k, each in parameters.items() if id(each) in others
        }
        return cls(names, shapes, _vector_dtype(parameters), frozenset(no_product))

    @property
    def sizes(self) -> list[int]:
        return [math.prod(shape) for shape in self.shapes]

    @property
    def numel(self) -> int:
        return sum(self.sizes)

    @property
    def digest(self) -> str:
        """A hash of the parameters' names, shapes, order and dtype, as 16 hexadecimal digits."""
        text = repr((self.dtype, tuple(zip(self.names, self.shapes, strict=True))))
        return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()

    def views(self, flat: Tensor) -> Iterator[Tensor]:
        """Yield each parameter's view of `flat` [numel], in order and with its own shape."""
        for values, shape in zip(torch.split(flat, self.sizes), self.shapes, strict=True):
            yield values.view(shape)

    def flat_views(self, vector: Vector) -> Iterator[Vector]:
        """Yield each parameter's view [..., size] of `vector` [..., numel], in order."""
        start = 0
        for size in self.sizes:
            yield vector[..., start : start + size]
            start += size


def bind_to_vector(model: nn.Module, vector: Vector | Tensor) -> Layout:
    """Move the learnable parameters of `model`, with their values, into `vector` [numel].

    If the vector has a gradient, the parameters' gradients become views of it. Raises ModelError if
    a parameter has another dtype than the vector, shares memory with another tensor, or is not
    finite.
    """
    layout = Layout.of(model)
    parameters = learnable_parameters(model)
    check_no_shared_memory(model)
    flat = torch.from_numpy(vector) if isinstance(vector, np.ndarray) else vector
    for (name, parameter), view in zip(parameters.items(), layout.views(flat), strict=True):
        if _dtype_name(parameter) != layout.dtype:
            raise ModelError(
                f"parameter {name} is {_dtype_name(parameter)}, but others are {layout.dtype}",
                remedy=f"convert it to {layout.dtype}, and use torch.autocast to compute in lower "
                "precision",
            )
        check_finite(name, parameter)
        parameter.data = view.copy_(parameter.data)
    if flat.grad is not None:
        for parameter, view in zip(parameters.values(), layout.views(flat.grad), strict=True):
            parameter.grad = view
    return layout


def learnable_parameters(model: nn.Module) -> dict[str, nn.Parameter]:
    """Return the learnable parameters of `model` by name; a shared one appears once."""
    return {
        name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad
    }


def load_vector(model: nn.Module, vector: Vector) -> None:
    """Copy `vector` into the learnable parameters of `model`, on any device, bound or not."""
    layout = Layout.of(model)
    views = layout.views(torch.from_numpy(np.require(vector, layout.dtype, ["C", "W"])))
    with torch.no_grad():
        for parameter, view in zip(learnable_parameters(model).values(), views, strict=True):
            parameter.copy_(view)


def to_vector(model: nn.Module) -> Vector:
    """Return a copy of the learnable parameters of `model` as one vector."""
    layout = Layout.of(model)
    flats = [
        parameter.detach().cpu().reshape(-1) for parameter in learnable_parameters(model).values()
    ]
    copy: Vector = torch.cat(flats).to(getattr(torch, layout.dtype)).numpy()
    return copy


def add_residual(
    parameters: Iterable[nn.Parameter],
    rows: Iterable[Vector],
    residual: Sequence[float],
    own: float = 0.0,
) -> None:
    """Add DADAO's correction, own·x + Σ_s residual[s]·rows[s], to gradients.

    `rows` yields an array [S, numel] for each of the `parameters`, in the same order. A parameter
    without a gradient counts as having gradient 0, and a sparse gradient becomes dense, as the sum
    is dense. Frozen parameters are skipped.
    """
    for parameter, slots in zip(parameters, rows, strict=True):
        if not parameter.requires_grad:
            continue
        added = torch.zeros(parameter.shape, dtype=parameter.dtype, device="cpu")
        for factor, row in zip(residual, slots, strict=True):
            if factor:
                added += float(factor) * torch.from_numpy(row).view(parameter.shape)
        added = added.to(parameter.device).add_(parameter.data, alpha=own)
        gradient = parameter.grad
        if gradient is None:
            parameter.grad = added
        elif gradient.is_sparse:
            parameter.grad = added + gradient
        else:
            gradient += added


def _vector_dtype(parameters: dict[str, nn.Parameter]) -> str:
    """Return the dtype of a vector that holds all `parameters` without rounding."""
    for name, parameter in parameters.items():
        if _dtype_name(parameter) not in DTYPES:
            raise ModelError(
                f"parameter {name} is {_dtype_name(parameter)}, which is not supported",
                remedy=f"convert it to one of {', '.join(DTYPES)}",
            )
    return "float64" if "float64" in map(_dtype_name, parameters.values()) else "float32"


def _dtype_name(tensor: Tensor) -> str:
    return str(tensor.dtype).removeprefix("torch.")


def check_finite(name: str, values: Tensor) -> None:
    """Raise ModelError if the parameter called `name` holds NaN or infinity."""
    if not torch.isfinite(values.data).all():
        raise ModelError(
            f"parameter {name} holds NaN or infinity",
            remedy="check how it is initialised, or the checkpoint that it was loaded from",
        )


def check_no_shared_memory(model: nn.Module) -> None:
    """Raise ModelError if a learnable parameter shares memory with another tensor of `model`.

    Moving it into the vector would silently separate the two. One nn.Parameter object under several
    names is allowed.
    """
    parameters = learnable_parameters(model)
    buffers = dict(model.named_buffers())
    tensors = {
        name: local_shard(tensor)
        for name, tensor in (*model.named_parameters(), *buffers.items())
        if not is_lazy(tensor) and tensor.layout is torch.strided and not tensor.is_nested
    }
    for name, parameter in parameters.items():
        if name in tensors and overlaps_itself(parameter):
            raise ModelError(
                f"several values of parameter {name} share memory (strides {parameter.stride()})",
                remedy="create the parameter from a tensor that is not expanded, and expand it "
                "where it is used",
            )
    for a, b in overlapping_pairs(tensors):
        if tensors[a] is tensors[b] or not parameters.keys() & {a, b}:
            continue
        if a in buffers:
            a, b = b, a
        pair = f"parameters {a} and {b}"
        if b in buffers:
            pair = f"parameter {a} and buffer {b}"
        raise ModelError(
            f"{pair} share memory, but are different objects",
            remedy="assign the parameter itself, not its .data, and take slices or transposes of "
            "it in forward; or .clone() one of them",
        )
