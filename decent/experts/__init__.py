"""Experts: isolated flow-matching models on parts of the data, a light router, one ensemble.

Everywhere t = 0 is data and t = 1 is noise, with x_t = α_t x₀ + σ_t ε. On the linear path the
velocity is u = ε − x₀, and sampling integrates t from 1 to 0. An expert, or any single model, is a
callable (x [N, *S], t [N], condition or None) → velocity [N, *S]. A router returns logits [N, K],
whose softmax is p(k | x_t, t, c). Conditions are class labels [N]; −1 stands for no label.

Names are loaded when they are first used, because most of them need torch.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from decent.experts.folder.store import lazily, open_pipeline
    from decent.experts.model.ensemble import Ensemble, Guided
    from decent.experts.model.flow import COSINE, LINEAR, AsVelocity
    from decent.experts.model.records import Prediction
    from decent.experts.model.sampling import Samples, log_likelihood, sample
    from decent.experts.model.strategy import Strategy
    from decent.experts.training.evaluation import PairedLoss

__all__ = [
    "COSINE",
    "LINEAR",
    "AsVelocity",
    "Ensemble",
    "Guided",
    "PairedLoss",
    "Prediction",
    "Samples",
    "Strategy",
    "lazily",
    "log_likelihood",
    "open_pipeline",
    "sample",
]

_MODULES = {
    "folder.store": ("lazily", "open_pipeline"),
    "model.ensemble": ("Ensemble", "Guided"),
    "model.flow": ("COSINE", "LINEAR", "AsVelocity"),
    "model.records": ("Prediction",),
    "model.sampling": ("Samples", "log_likelihood", "sample"),
    "model.strategy": ("Strategy",),
    "training.evaluation": ("PairedLoss",),
}


def __getattr__(name: str) -> Any:
    for module, names in _MODULES.items():
        if name in names:
            return getattr(importlib.import_module(f"{__name__}.{module}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
