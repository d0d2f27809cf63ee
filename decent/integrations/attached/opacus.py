"""Keep the differential privacy of a script that uses Opacus.

Peers know the script and the run's seed, so they could compute its noise and subtract it. The
training loss and the fingerprint of the data have no noise, so they are not sent.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any

import torch

from decent.errors import ConfigError
from decent.runtime.attached.script import ScriptObserver
from decent.runtime.shared.patching import describe_library, wrap_attribute
from decent.runtime.training_process.unseeded import keep_secret


def attach(script: ScriptObserver, module: ModuleType) -> None:
    """Observe each `DPOptimizer` of this module. Raises ConfigError if it has none."""
    if not hasattr(module, "DPOptimizer"):
        raise ConfigError(
            f"{describe_library(module.__name__)} lacks DPOptimizer, so decent cannot keep the "
            "noise of differential privacy secret",
            remedy="install another version of Opacus or of decent",
        )
    wrap_attribute(module.DPOptimizer, "__init__", partial(_init_private_optimizer, script))


def _init_private_optimizer(
    script: ScriptObserver, original: Callable[..., None], *arguments: Any, **options: Any
) -> None:
    original(*arguments, **options)
    script.has_privacy = True
    keep_secret()
    torch.seed()
