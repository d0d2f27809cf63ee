"""Changes a library when a script imports it, so that no worker imports what it does not need."""

import sys
from collections.abc import Callable, Collection
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any


def after_import(names: Collection[str], change: Callable[[ModuleType], None]) -> None:
    """Call `change` with each of the modules `names`: now, or once it has been imported."""
    loaded = [module for name in names if (module := sys.modules.get(name))]
    sys.meta_path.insert(0, _PatchingFinder(names, change))
    for module in loaded:
        change(module)


class _PatchingFinder(MetaPathFinder):
    """Finds some modules like Python itself, and changes them after they were loaded."""

    def __init__(self, names: Collection[str], change: Callable[[ModuleType], None]) -> None:
        self._names = names
        self._change = change

    def find_spec(self, name: str, path: Any, target: Any = None) -> ModuleSpec | None:
        if name not in self._names:
            return None
        spec = PathFinder.find_spec(name, path, target)
        if spec is None or spec.loader is None:
            return None
        load = spec.loader.exec_module

        def load_and_change(module: ModuleType) -> None:
            load(module)
            for finder in sys.meta_path[::-1]:  # Python has asked only the latest one
                if isinstance(finder, _PatchingFinder) and name in finder._names:
                    finder._change(module)

        spec.loader.exec_module = load_and_change  # type: ignore[method-assign]
        return spec
