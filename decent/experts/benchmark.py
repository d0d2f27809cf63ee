"""Measure what routing costs: an ensemble of eight experts next to dense models of the same size.

One of eight experts is compared with one forward pass of a dense model on the whole batch, and all
eight with eight forward passes. The router's logits are given, so only dispatching and mixing are
added. Times are medians of measurements in turn.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from typing import Any

import torch

from decent.errors import ConfigError
from decent.experts.model import networks
from decent.experts.model.ensemble import Ensemble

EXPERTS = 8
SHAPES: dict[str, tuple[int, ...]] = {"mlp": (64,), "dit": (1, 28, 28)}
"""the shape of a sample for each network"""
LOGIT_SPREAD = 5.0


def bench_experts(
    network: str, width: int, batch: int, rounds: int, threads: int
) -> dict[str, Any]:
    """Time forward passes of single experts and of ensembles. Return milliseconds and ratios."""
    for name, value in (("batch", batch), ("rounds", rounds), ("threads", threads)):
        if value < 1:
            raise ConfigError(f"--{name} {value}", "1 or more")
    torch.set_num_threads(threads)
    torch.manual_seed(0)
    shape = SHAPES[network]
    models = [networks.build_network(network, shape, width=width).eval() for _ in range(EXPERTS)]
    x = torch.randn(batch, *shape)
    t = torch.rand(batch)
    logits = LOGIT_SPREAD * torch.randn(batch, EXPERTS)
    top_1 = Ensemble(models, lambda *_: logits, None, "top_k:1")
    full = Ensemble(models, lambda *_: logits, None, "full")
    forward_passes: dict[str, Callable[[], object]] = {
        "dense": lambda: models[0](x, t, None),
        "top_1": lambda: top_1(x, t),
        "eight": lambda: [model(x, t, None) for model in models],
        "full": lambda: full(x, t),
    }
    times_ms: dict[str, list[float]] = {name: [] for name in forward_passes}
    with torch.inference_mode():
        for _ in range(rounds + 1):
            for name, forward in forward_passes.items():
                start_s = time.perf_counter()
                forward()
                times_ms[name].append(1000 * (time.perf_counter() - start_s))
    ms = {name: statistics.median(times[1:]) for name, times in times_ms.items()}
    return {
        "network": network,
        "width": width,
        "batch": batch,
        "ms": ms,
        "top 1 over dense": ms["top_1"] / ms["dense"],
        "full over eight": ms["full"] / ms["eight"],
    }
