"""The state of norm layers that is measured or computed again after a merge: running statistics,
and the vectors of spectral norm.

**Running statistics.** Batch norm (also synchronised) and instance norm that tracks statistics keep
a running mean μ and variance σ² of their inputs. These are not in the flat parameter vector. Merged
weights produce other inputs, so the old statistics are wrong by more than noise. There are three
policies:

- `recalibrate`: set the merged weights, then measure the statistics on a few batches (the default
  for models with such layers; Zhu et al., arXiv 2507.06542, code; Izmailov et al.,
  arXiv 1803.05407);
- `average`: the weighted mean of (μ, E[x²] = σ² + μ²) over the workers. These are the statistics of
  the pooled data, except for a factor n/(n−1), as torch keeps the unbiased σ²;
- `local`: every worker keeps its own.

**Spectral norm.** For a weight W, seen as a matrix, torch keeps unit vectors u and v close to its
leading singular vectors, and divides W by σ = uᵀWv (Miyato et al., arXiv 1802.05957). They belong
to one W, and their common sign is arbitrary, so means of them have no meaning. Those of the merged
W are found by power iteration, starting from the first model's, until σ stops changing:

    u ← Wv/‖Wv‖,  v ← Wᵀu/‖Wᵀu‖

Both of torch's implementations are recognised by their names: `parametrizations` (where spectral
norm is the first one) and the older hook.
"""

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import islice
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.functional import normalize
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.utils.spectral_norm import SpectralNorm

from decent.errors import ModelError
from decent.model.modules import evaluation_mode


def layers_with_statistics(model: nn.Module) -> list[_NormBase]:
    norms = (module for module in model.modules() if isinstance(module, _NormBase))
    return [norm for norm in norms if norm.running_mean is not None]


def recalibrate(
    model: nn.Module,
    batches: Iterable[Any],
    forward: Callable[[nn.Module, Any], object] | None = None,
    limit: int = 32,
) -> None:
    """Measure the running statistics of `model` again, as the plain mean over at most `limit`
    batches.

    `forward(model, batch)` runs one batch; `task.loss` can be used. Without it, the batch or its
    first part is the model's input. Weights, modes, momenta and torch's random state do not change.
    """
    devices = [*{p.device for p in model.parameters() if p.device.type != "cpu"}]
    kind = devices[0].type if devices else "cpu"
    with torch.random.fork_rng(devices, device_type=kind), evaluation_mode(model):
        some = list(islice(batches, limit))
        if not some:
            raise ModelError(
                "there is no batch on which to measure norm statistics",
                remedy="pass at least one batch",
            )
        with _measuring_statistics(model):
            for batch in some:
                if forward is not None:
                    forward(model, batch)
                else:
                    model(batch[0] if isinstance(batch, (tuple, list)) else batch)


@contextmanager
def _measuring_statistics(model: nn.Module) -> Iterator[None]:
    """Reset the statistics of all norm layers, and let them measure the plain mean over batches.

    The k-th batch gets momentum 1/k. torch's `momentum = None` means the same, but instance norm
    does not support it.
    """
    calls = Counter[Any]()

    def set_momentum(layer: Any, _: Any) -> None:
        calls[layer] += 1
        layer.momentum = 1 / calls[layer]

    with ExitStack() as stack:
        for layer in layers_with_statistics(model):
            stack.enter_context(layer.register_forward_pre_hook(set_momentum))
            stack.callback(setattr, layer, "momentum", layer.momentum)
            layer.reset_running_stats()
            layer.training = True
        yield


# spectral norm

ITERATIONS = 2000
TOLERANCE = 1e-13
"""largest relative change of σ at which power iteration stops"""


class SpectralTensors(NamedTuple):
    """The names of a weight under spectral norm and of its vectors u and v."""

    weight: str
    u: str
    v: str


def spectral_norms(names: Collection[str]) -> Iterator[SpectralTensors]:
    """Yield each spectral norm of a model whose tensors have these `names`."""
    for name in names:
        if found := re.fullmatch(r"((?:.*\.)?parametrizations\.[^.]+\.)0\._u", name):
            norm = SpectralTensors(found[1] + "original", name, found[1] + "0._v")
        elif name.endswith("_u"):
            norm = SpectralTensors(name[:-2] + "_orig", name, name[:-2] + "_v")
        else:
            continue
        if set(norm) <= set(names):
            yield norm


def infer_dimension(weight: Tensor, u: Tensor, v: Tensor) -> int | None:
    """Infer the `dim` of a spectral norm from its vectors u and v; None if no shape matches.

    If several dimensions have the right size, return the one for which u and v are closest to what
    power iteration makes of each other.
    """
    matches = weight.numel() == u.numel() * v.numel()
    candidates = [dim for dim, size in enumerate(weight.shape) if matches and size == u.numel()]
    if len(candidates) == 1:
        return candidates[0]
    left = u.cpu().double()
    right = v.cpu().double()

    def similarity(dim: int) -> float:
        matrix = _as_matrix(weight, dim)
        new_left = normalize(matrix @ right, dim=0)
        new_right = normalize(matrix.T @ left, dim=0)
        return abs(float(left @ new_left) + float(right @ new_right))

    return max(candidates, key=similarity, default=None)


def dimension_in_model(model: nn.Module, norm: SpectralTensors) -> int | None:
    """Return the `dim` with which a spectral norm of `model` was registered; None if unknown."""
    if norm.u.endswith(".0._u"):
        found: int | None = getattr(model.get_submodule(norm.u.removesuffix("._u")), "dim", None)
        return found
    module, _, name = norm.weight.removesuffix("_orig").rpartition(".")
    for hook in model.get_submodule(module)._forward_pre_hooks.values():
        if isinstance(hook, SpectralNorm) and hook.name == name:
            return hook.dim
    return None


def leading_singular_vectors(weight: Tensor, dim: int, u: Tensor) -> tuple[Tensor, Tensor]:
    """Return the leading singular vectors of `weight`, on the CPU in float64.

    Dimension `dim` of the weight is that of the rows. Power iteration starts from `u`.
    """
    matrix = _as_matrix(weight, dim)
    left = u.cpu().double()
    right = normalize(matrix.T @ left, dim=0)
    sigma = 0.0
    for _ in range(ITERATIONS):
        left = normalize(matrix @ right, dim=0)
        right = normalize(matrix.T @ left, dim=0)
        before = sigma
        sigma = float(left @ matrix @ right)
        if abs(sigma - before) <= TOLERANCE * sigma:
            break
    return left, right


def _as_matrix(weight: Tensor, dim: int) -> Tensor:
    """Return `weight` as a float64 matrix [size of `dim`, all others] on the CPU."""
    return torch.movedim(weight.detach().cpu().double(), dim, 0).flatten(1)
