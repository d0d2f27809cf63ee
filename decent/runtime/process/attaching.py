"""Lets a script that knows nothing of decent take part in a run, if it uses a known trainer.

The trainers' methods are replaced when the script imports them. `decent.integrations.attached` does
the rest. A script that trains in another way is stopped at the first step of its optimizer.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial, wraps
from pathlib import Path
from pkgutil import resolve_name
from types import ModuleType
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from decent.errors import ConfigError
from decent.inputs.script import LINES_TO_ADD
from decent.runtime.shared.imports import after_import
from decent.runtime.shared.project import find_modules
from decent.runtime.world import here

LIGHTNING = [("Trainer.__init__", "lightning:create"), ("Trainer.fit", "lightning:fit")]
METHODS = {
    "transformers.trainer": [("Trainer.train", "transformers:train")],
    "accelerate.accelerator": [("Accelerator.__init__", "accelerate:create")],
    "lightning.pytorch.trainer.trainer": LIGHTNING,
    "pytorch_lightning.trainer.trainer": LIGHTNING,
}
"""module → its methods, each with the function of `decent.integrations.attached` that is called in
its place. That gets the method, and then its arguments"""
OWN_USE = re.compile(rb"\bGossip\b|decent\.shard\b|from decent import .*\bshard\b")
NOT_ATTACHED = (
    "the script trains, but has no decent.Gossip, and decent found nothing to attach to: a Trainer "
    "of transformers or Lightning, or a model and its optimizer in Accelerator.prepare"
)

_running: list[str] = []
"""the replaced methods that have been called, and have not returned"""


def attach_to_trainers() -> None:
    """Replace the `METHODS` of libraries once they are imported, and watch all optimizers."""
    after_import(METHODS, _replace_methods)
    world = here()
    if world.n > 1 and not world.config.apart:
        _refuse_to_train_alone()


def _replace_methods(module: ModuleType) -> None:
    for name, function in METHODS[module.__name__]:
        class_name, method_name = name.split(".")
        kind = getattr(module, class_name)
        setattr(kind, method_name, _replacement(getattr(kind, method_name), function))


def _replacement(method: Callable[..., Any], function: str) -> Callable[..., Any]:
    @wraps(method)
    def replacement(*arguments: Any, **options: Any) -> Any:
        world = here()
        call = method
        if world.ranks == 1 and not (world.is_training or _running or script_uses_decent()):
            call = partial(resolve_name(f"decent.integrations.attached.{function}"), method)
        _running.append(function)
        try:
            return call(*arguments, **options)
        finally:
            _running.pop()

    return replacement


def _refuse_to_train_alone() -> None:
    """Raise ConfigError in the first step of an optimizer, if no Gossip exists or will."""
    is_checked = False

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def check(*_: Any) -> None:
        nonlocal is_checked
        if is_checked or (_running and here().ranks == 1):
            return
        is_checked = True
        if here().phases or script_uses_decent() or _library_uses_decent():
            return
        message = NOT_ATTACHED
        if here().ranks > 1:
            message = (
                "with --gpus-per-worker, the script needs a decent.Gossip or its callback. Without "
                "it, -n gives each GPU a worker of its own"
            )
        raise ConfigError(message, remedy=f"add these lines:\n{LINES_TO_ADD}")

    register_optimizer_step_pre_hook(check)


def script_uses_decent() -> bool:
    """Return whether the script, or a module of the user's, mentions Gossip or decent.shard. It may
    use them later, such as in a callback of its own."""
    for path in {*_imported_files(), *find_modules(here().config).values()}:
        with suppress(OSError):
            if OWN_USE.search(path.read_bytes()):
                return True
    return False


def _imported_files() -> Iterator[Path]:
    """Yield the files of the script, and of the modules next to it that it has imported."""
    folder = Path(sys.path[0]).resolve()
    for name, variables in _variables_of_modules():
        file = variables.get("__file__")
        if isinstance(file, str):
            path = Path(file)
            is_own = path.is_relative_to(folder) and "site-packages" not in path.parts
            if is_own or name in ("__main__", "__mp_main__"):
                yield path


def _library_uses_decent() -> bool:
    """Return whether any module has imported decent or Gossip, other than the user's own."""
    own = {str(path) for path in _imported_files()}
    return any(
        {"decent", "Gossip"} & variables.keys() and variables.get("__file__") not in own
        for _, variables in _variables_of_modules()
    )


def _variables_of_modules() -> Iterator[tuple[str, dict[str, Any]]]:
    for name, module in sys.modules.copy().items():
        if name.partition(".")[0] != "decent":
            yield name, getattr(module, "__dict__", {})
