"""Read and write the variables of a script's own code, while that waits for its next batch.

A sum over a pass lives in such a variable, and no call of torch shows it. So this is the one place
that looks at frames of the stack, as a debugger does. tests/attached/test_sums.py checks it.
"""

import inspect
import os
import sys
from argparse import Namespace
from collections.abc import Iterator
from functools import cache
from types import CodeType, FrameType, SimpleNamespace
from typing import Any

from torch.utils.data import Dataset

from decent.runtime.shared.project import package_of_file

DEPTH = 3
"""names in a path, as in `meters["loss"].sum`"""
MOST_ENTRIES = 64
"""A larger dictionary holds data."""
Path = tuple[Any, ...]
"""the code of a function or module, the name of one of its variables, and keys or attributes"""


class Variables:
    """The variables of all calls of the user's own code that are under way."""

    def __init__(self) -> None:
        self._frames: dict[CodeType, FrameType] = {}
        frame = inspect.currentframe()
        while frame is not None:
            if is_own_file(frame.f_code.co_filename):
                self._frames.setdefault(frame.f_code, frame)
            frame = frame.f_back

    def __iter__(self) -> Iterator[tuple[Path, Any]]:
        for code, frame in self._frames.items():
            yield from _walk((code,), frame.f_locals)

    def calls(self) -> list[tuple[str, Any]]:
        """Return the name of each call with all its variables, the outermost call first."""
        return [(code.co_name, frame.f_locals) for code, frame in reversed(self._frames.items())]

    def __getitem__(self, path: Path) -> Any:
        """Return the value at `path`; None if there is none."""
        value = self._frames[path[0]].f_locals.get(path[1]) if path[0] in self._frames else None
        for key in path[2:]:
            value = _entries(value).get(key)
        return value

    def __setitem__(self, path: Path, value: Any) -> None:
        if len(path) > 2:
            _entries(self[path[:-1]])[path[-1]] = value
            return
        self._frames[path[0]].f_locals[path[1]] = value

    def describe(self, path: Path) -> str:
        """Name a variable, and the line at which its code waits."""
        name = ".".join(map(str, path[1:]))
        file = os.path.basename(path[0].co_filename)
        return f"`{name}` in the loop at {file}:{self._frames[path[0]].f_lineno}"


def name_of(path: Path) -> str:
    """Return a name that a variable has in every process."""
    return ".".join(map(str, (path[0].co_name, *path[1:])))


@cache
def is_own_file(name: str) -> bool:
    return not name.startswith("<frozen") and package_of_file(os.path.abspath(name)) is None


def _entries(value: Any) -> dict[Any, Any]:
    """Return what a small dictionary holds, or an object that is not a library's."""
    if isinstance(value, dict):
        return value if len(value) <= MOST_ENTRIES else {}
    kind = type(value)
    file = getattr(sys.modules.get(kind.__module__), "__file__", None)
    is_own = kind.__module__ == "__main__" or (file is not None and is_own_file(file))
    if (is_own and not issubclass(kind, Dataset)) or kind in (Namespace, SimpleNamespace):
        return getattr(value, "__dict__", {})
    return {}


def _walk(path: Path, entries: Any) -> Iterator[tuple[Path, Any]]:
    for key, value in [*entries.items()]:
        if not str(key).startswith("_"):
            yield (*path, key), value
            if len(path) < DEPTH:
                yield from _walk((*path, key), _entries(value))
