"""Keep the differential privacy of a script that uses Opacus.

Peers know the script and its seeds, so they could compute its noise and subtract it. Losses,
metrics and digests of the data have no noise, so they are not sent (see `World.has_privacy`).
"""

from types import ModuleType
from typing import Any

import torch

from decent.errors import ConfigError
from decent.runtime.shared.patching import describe_library, wrap_attribute
from decent.runtime.training_process.unseeded import keep_secret
from decent.runtime.world import here

_secret_seed: int | None = None


def attach(_: object, module: ModuleType) -> None:
    """Observe each `DPOptimizer` of this module. Raises ConfigError if it has none."""
    if not hasattr(module, "DPOptimizer"):
        raise ConfigError(
            f"{describe_library(module.__name__)} lacks DPOptimizer, so decent cannot keep the "
            "noise of differential privacy secret",
            remedy="install another version of Opacus or of decent",
        )
    wrap_attribute(module.DPOptimizer, "__init__", _init_optimizer)
    wrap_attribute(module.DPOptimizer, "add_noise", _add_noise)


def _init_optimizer(original: Any, self: Any, *arguments: Any, **options: Any) -> None:
    original(self, *arguments, **options)
    here().noised_by.append("opacus")
    keep_secret()
    _keep_seed_secret()
    if self.generator is not None and not self.secure_mode:
        self.generator.seed()


def _add_noise(original: Any, *arguments: Any, **options: Any) -> None:
    _keep_seed_secret()  # a script, a trainer or a `Gossip` may have set another one
    original(*arguments, **options)


def _keep_seed_secret() -> None:
    global _secret_seed
    if torch.initial_seed() != _secret_seed:
        _secret_seed = torch.seed()
