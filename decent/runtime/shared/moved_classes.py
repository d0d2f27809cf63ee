"""Notice that a library has moved a class to another module than the one that decent awaits.

A module that is merely absent is no fault: an old version may lack the feature, and a lazy library
may never load it. But if the class is loaded without that module, it is in use and not patched.
"""

import sys

from decent.errors import ConfigError
from decent.runtime.shared.imports import after_import
from decent.runtime.shared.patching import describe_library, note_missing

OPACUS = "opacus.optimizers.optimizer"
CLASSES = {
    "transformers.trainer": "Trainer",
    "accelerate.accelerator": "Accelerator",
    "lightning.pytorch.trainer.trainer": "Trainer",
    "lightning.pytorch.tuner.tuning": "Tuner",
    "lightning.fabric.fabric": "Fabric",
    "pytorch_lightning.trainer.trainer": "Trainer",
    "pytorch_lightning.tuner.tuning": "Tuner",
    "lightning_fabric.fabric": "Fabric",
    "fastai.callback.training": "GradientAccumulation",
    "fastai.learner": "Learner",
    "torchdata.stateful_dataloader.stateful_dataloader": "StatefulDataLoader",
    OPACUS: "DPOptimizer",
    "keras.src.backend.torch.optimizers.torch_optimizer": "TorchOptimizer",
}
"""a module that decent patches → a class that it defines"""


def check_after_imports() -> None:
    """Call `check` whenever one of these libraries has been imported."""
    after_import({module.partition(".")[0] for module in CLASSES}, lambda _: check())


def check() -> None:
    """Note the modules as missing whose class was loaded from elsewhere.

    Raises ConfigError for that of Opacus, because peers could then subtract its noise.
    """
    for module, kind in CLASSES.items():
        if module in sys.modules or not _has_loaded(module.partition(".")[0], kind):
            continue
        if module == OPACUS:
            raise ConfigError(
                f"{describe_library(module)} lacks {module}.{kind}, so decent cannot keep the "
                "noise of differential privacy secret",
                remedy="install another version of Opacus or of decent",
            )
        note_missing(module, f"{module}.{kind}")


def _has_loaded(library: str, kind: str) -> bool:
    """Return whether a loaded module of `library` defines a class with the name `kind`."""
    if library not in sys.modules:
        return False
    for name, module in sys.modules.copy().items():
        if name.partition(".")[0] == library:
            found = getattr(module, "__dict__", {}).get(kind)  # a lazy module must load nothing
            if isinstance(found, type) and found.__module__ == name:
                return True
    return False
