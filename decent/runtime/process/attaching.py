"""Lets a script that knows nothing of decent take part in a run, if it uses a known trainer."""

from __future__ import annotations

import re
import sys
from contextlib import suppress
from functools import wraps
from pathlib import Path
from pkgutil import resolve_name
from types import ModuleType
from typing import Any

from decent.runtime.shared.imports import after_import
from decent.runtime.world import World

TRAINERS = {"transformers.trainer": ("Trainer", "train", "decent.integrations.transformers:attach")}
"""module → the class of a trainer, its method that trains, and the function that prepares it"""
OWN_USE = re.compile(rb"\bGossip\b|decent\.shard\b|from decent import .*\bshard\b")


def attach_to_trainers(world: World) -> None:
    """Prepare each known trainer when it begins to train, unless the script has its own Gossip."""

    def change(module: ModuleType) -> None:
        class_name, method_name, attach = TRAINERS[module.__name__]
        kind = getattr(module, class_name)
        train = getattr(kind, method_name)

        @wraps(train)
        def attach_and_train(trainer: Any, *arguments: Any, **options: Any) -> Any:
            is_open = bool(world.phases) and not world.phases[-1].ended
            if not (is_open or _script_uses_decent()):
                resolve_name(attach)(trainer)
            return train(trainer, *arguments, **options)

        setattr(kind, method_name, attach_and_train)

    if world.ranks == 1:
        after_import(TRAINERS, change)


def _script_uses_decent() -> bool:
    """Return whether the script, or a module of the user's that it has imported, mentions Gossip
    or decent.shard. It may use them later, such as in a callback of its own.
    """
    folder = Path(sys.path[0]).resolve()
    for name, module in sys.modules.copy().items():
        file = getattr(module, "__dict__", {}).get("__file__")
        if not isinstance(file, str) or name.partition(".")[0] == "decent":
            continue
        path = Path(file)
        is_own = path.is_relative_to(folder) and "site-packages" not in path.parts
        with suppress(OSError):
            if (is_own or name == "__main__") and OWN_USE.search(path.read_bytes()):
                return True
    return False
