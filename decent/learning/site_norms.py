"""Let batch norm at each site normalise as it would on the pooled data of all sites.

Plain batch norm subtracts each site's own mean. So training never sees how the sites differ, but
the tested model does. Here each site measures the running mean μₛ and deviation σₛ of a layer's
inputs, and tells them to the others. With the pooled μ and σ, which include the spread of the
sites' means, it corrects its normalised batch x̂, without a gradient through the correction:

    x̂ σₛ/σ + (μₛ − μ)/σ

This is batch renormalisation (Ioffe, arXiv 1702.03275) with the site's running statistics in place
of the batch's. So it is plain batch norm where sites are alike, and needs no bounds to be stable.

A layer's buffers follow its batches, moved by μ − μₛ and σ² − σₛ². So they estimate the pooled
statistics at all times, and their mean at a meeting or at the merge only removes noise.

The correction is made in torch's function `batch_norm`, and finds a layer by its running mean. The
model has no trace of it, so it can be copied and pickled, and a subclass may add an activation.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.jit import is_scripting  # type: ignore[attr-defined]
from torch.nn import functional
from torch.nn.functional import batch_norm as plain_batch_norm

from decent.config import Config
from decent.learning.site_statistics import SiteStatistics, Told
from decent.model.norms import layers_with_statistics

OWN, BUFFERS = "norms", "buffers of norms"
"""the topics"""
EVERY = 10
"""ticks between two tellings"""
DECAY = 0.25
"""the factor for the weights of earlier batches at each telling"""
LEAST_WEIGHT = 1e-20
"""A layer whose batches weigh less is not in use."""
MAX_AGE = 30
"""A site counts as gone if it has told nothing while this one has told so often."""
POLL_S = 0.002


class _Layer:
    """A site's own statistics of one layer, and its correction."""

    def __init__(self, norm: Any) -> None:
        self.norm = norm
        self.key = norm.running_mean
        self.sums = self.key.new_zeros((3, len(self.key)), dtype=torch.float32)
        """the weighted sums of the batches' means and variances, and the sum of the weights"""
        self.correct(self.sums[:2], self.sums[:2])

    def correct(self, own: Tensor, pooled: Tensor) -> None:
        """Derive the correction from means and variances [2, channels]."""
        deviation = (pooled[1] + self.norm.eps).sqrt()
        self.scale = ((own[1] + self.norm.eps).sqrt() / deviation).to(self.key)
        self.shift = ((own[0] - pooled[0]) / deviation).to(self.key)
        self.to_pooled = (pooled - own).to(self.key)

    def normalise(self, x: Tensor, weight: Any, bias: Any, eps: float) -> tuple[Tensor, Tensor]:
        """Return the layer's output, and the pooled mean and variance that this batch suggests."""
        scale = self.scale if weight is None else weight * self.scale
        shift = self.shift if weight is None else weight * self.shift
        shift = shift if bias is None else shift + bias
        mean = torch.zeros_like(self.key)
        variance = torch.zeros_like(self.key)
        uses_cudnn = torch.backends.cudnn.enabled
        output = torch.batch_norm(x, scale, shift, mean, variance, True, 1.0, eps, uses_cudnn)
        batch = torch.stack([mean, variance, torch.ones_like(mean)])
        self.sums.add_(batch)
        return output, batch[:2] + self.to_pooled


_layers: dict[int, _Layer] = {}
"""all that are corrected in this process, by the `id` of their running mean"""


def _batch_norm(
    input: Tensor,
    running_mean: Tensor | None,
    running_var: Tensor | None,
    weight: Tensor | None = None,
    bias: Tensor | None = None,
    training: bool = False,
    momentum: float = 0.1,
    eps: float = 1e-5,
) -> Tensor:
    # TorchScript leaves out this block only if its condition stands alone.
    if not is_scripting():  # noqa: SIM102
        if training and running_mean is not None and running_var is not None:
            layer = _layers.get(id(running_mean))
            if layer is not None and input.numel() > len(running_mean):  # else torch refuses it
                output, pooled = layer.normalise(input, weight, bias, eps)
                running_mean.lerp_(pooled[0], momentum)
                running_var.lerp_(pooled[1].clamp(min=0), momentum)
                return output
    return plain_batch_norm(input, running_mean, running_var, weight, bias, training, momentum, eps)


def needs_site_norms(model: nn.Module, config: Config) -> bool:
    """Return whether `model` has running statistics, which its site pools while it trains."""
    is_pooled = config.merge.norm_statistics != "local" and config.averaging != "once"
    return is_pooled and bool(layers_with_statistics(model))


class SiteNorms:
    """Corrects the batch norm of `model` until `close`. `share()` is the weight of its site."""

    def __init__(
        self, model: nn.Module, statistics: SiteStatistics, share: Callable[[], float]
    ) -> None:
        self._statistics = statistics
        self._share = share
        self._layers = [_Layer(each) for each in layers_with_statistics(model)]
        self._sizes = [len(each.key) for each in self._layers]
        self._used: dict[int, Told] = {}
        self._ticks = 0
        self._meeting = 0
        _layers.update({id(each.key): each for each in self._layers})
        # torch.compile lists the functions into which it does not look, and must not list ours.
        # The name is private; tests/learning/test_site_norms.py checks it.
        with suppress(ImportError, AttributeError):
            import_module("torch._dynamo.trace_rules").get_torch_obj_rule_map()
        functional.batch_norm = _batch_norm

    def after_tick(self) -> None:
        """Tell this site's statistics now and then, and follow those of the others."""
        for place, layer in enumerate(self._layers):
            if layer.key is not layer.norm.running_mean:  # the model was moved or cast
                del _layers[id(layer.key)]
                self._layers[place] = _layers[id(layer.norm.running_mean)] = _Layer(layer.norm)
        self._ticks += 1
        if self._ticks <= 2 or self._ticks % EVERY == 0:
            sums = torch.cat([each.sums.cpu() for each in self._layers], 1)
            self._statistics.tell(OWN, sums, self._share())
            for each in self._layers:
                each.sums *= DECAY
        told = self._statistics.latest(OWN, MAX_AGE)
        if any(each is not self._used.get(site) for site, each in told.items()):
            self._used = told
            self._correct(told)

    def _correct(self, told: dict[int, Told]) -> None:
        own = told[self._statistics.me]
        pooled = _pool([*told.values()])
        is_measured = own.values.view(3, -1)[2] > LEAST_WEIGHT
        parts = _pool([own]).where(is_measured, pooled).split_with_sizes(self._sizes, 1)
        for layer, *both in zip(
            self._layers, parts, pooled.split_with_sizes(self._sizes, 1), strict=True
        ):
            layer.correct(*both)

    def meet(self, meeting: int, patience_s: float) -> None:
        """Give the buffers their mean over the sites that are at this `meeting`, to the bit."""
        if meeting in (0, self._meeting):  # it has failed, or is over
            return
        self._meeting = meeting
        norms = [each.norm for each in self._layers]
        rows = [torch.stack([e.running_mean, e.running_var]).float().cpu() for e in norms]
        sums = functional.pad(torch.cat(rows, 1), (0, 0, 0, 1), value=1.0)
        counts = [e.num_batches_tracked for e in norms if e.num_batches_tracked is not None]
        label = np.float32(meeting % 2**24)
        memo = np.append(sums.numpy(), np.array([*map(int, counts), label]))
        self._statistics.tell(BUFFERS, memo, self._share())
        until_s = time.perf_counter() + patience_s
        while True:
            told = self._statistics.latest(BUFFERS)
            met = {site: each for site, each in told.items() if each.values[-1] == label}
            if self._used.keys() <= met.keys() or time.perf_counter() >= until_s:
                break
            time.sleep(POLL_S)
        if not met:
            return
        pooled = _pool([Told(values[: sums.numel()], weight) for values, weight in met.values()])
        most = torch.stack([each.values[sums.numel() : -1] for each in met.values()]).amax(0)
        for norm, (mean, variance) in zip(
            norms, pooled.split_with_sizes(self._sizes, 1), strict=True
        ):
            norm.running_mean.data.copy_(mean)  # `data`, as a graph may still need the buffer
            norm.running_var.data.copy_(variance)
        for count, value in zip(counts, most, strict=True):
            count.data.copy_(value)

    def close(self) -> None:
        """Let the model normalise as usual again."""
        for each in self._layers:
            _layers.pop(id(each.key), None)
        if not _layers:
            functional.batch_norm = plain_batch_norm


def _pool(told: list[Told]) -> Tensor:
    """Return the mean and variance [2, channels] of the sites that have measured each channel.

    It adds one site after another, so that all processors get the same bits.
    """
    sums = torch.stack([each.values.view(3, -1) for each in told], 1).double()
    means, variances = sums[:2] / sums[2].clamp(min=LEAST_WEIGHT)
    weights = sums.new_tensor([[each.weight] for each in told]) * (sums[2] > LEAST_WEIGHT)
    weights /= sum(weights, torch.tensor(LEAST_WEIGHT))
    mean = sum(weights * means, torch.tensor(0))
    squares = variances.clamp(min=0) + (means - mean) * (means - mean)
    return torch.stack([mean, sum(weights * squares, torch.tensor(0))])
