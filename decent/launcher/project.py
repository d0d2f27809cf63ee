"""Finds the source files of the user's own that a run needs: its script, the modules that this
imports, and files that the configuration names. Nothing is imported or run."""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator
from contextlib import suppress
from importlib.util import resolve_name
from pathlib import Path
from threading import Lock

from decent.config import NAMED, Config
from decent.inputs.trust import is_reference

PARSING = Lock()
"""ast.parse may fail in Python 3.11 if two threads use it at the same time"""


def find_references(config: Config) -> dict[str, str]:
    """Return the user's own tasks, schedules and the like, by the key that names each, such as
    {"task.name": "line.py:Line"}."""
    tables = {name: getattr(config, name) for name in NAMED}
    return {
        f"{name}.name": table.name
        for name, table in tables.items()
        if table is not None and is_reference(table.name)
    }


def find_modules(config: Config) -> dict[str, Path]:
    """Return the user's own modules that a run imports, by their names.

    A script imports modules from its own folder, and everything else from the current folder.
    """
    here = Path.cwd()
    found: dict[str, Path] = {}
    if config.script.file is not None:
        script = Path(config.script.file).resolve()
        found |= _follow_imports(_imported_names(script), script.parent)
    if config.script.module is not None:
        found |= _follow_imports([config.script.module, f"{config.script.module}.__main__"], here)
    for reference in find_references(config).values():
        place = reference.rpartition(":")[0]
        found |= _follow_imports(
            _imported_names(here / place) if place.endswith(".py") else [place], here
        )
    return found


def _follow_imports(names: Iterable[str], folder: Path) -> dict[str, Path]:
    """Return the modules in `folder` that are imported by these names, directly or not."""
    found: dict[str, Path] = {}
    left = [*names]
    while left:
        for module, file in _locate_modules(left.pop(), folder):
            if module not in found:
                found[module] = file
                left += _imported_names(file, module)
    return found


def _locate_modules(name: str, folder: Path) -> Iterator[tuple[str, Path]]:
    """Yield the modules in `folder` that `import name` runs: the packages around a module, too.

    The last part of `name` may also be something in a module.
    """
    parts = name.split(".")
    for end in range(1, len(parts) + 1):
        module = ".".join(parts[:end])
        place = folder.joinpath(*parts[:end])
        file = place.parent / f"{place.name}.py"
        if (place / "__init__.py").is_file():
            yield module, place / "__init__.py"
        elif file.is_file():
            yield module, file
            return
        # a folder without __init__.py can contain modules, too


def _imported_names(file: Path, module: str = "") -> list[str]:
    """Return the names that a source file imports: modules, or what is in them. `module` is its own
    name, which relative imports depend on.

    Errors in the file are reported when it runs.
    """
    package = module if file.name == "__init__.py" else module.rpartition(".")[0]
    names: list[str] = []
    with suppress(OSError, SyntaxError, ValueError, RecursionError):
        source_text = file.read_bytes()
        with PARSING:
            tree = ast.parse(source_text)
        for node in ast.walk(tree):
            if isinstance(node, ast.Import):
                names += [alias.name for alias in node.names]
            elif isinstance(node, ast.ImportFrom):
                with suppress(ImportError):  # a relative import that leads out of the package
                    source = resolve_name("." * node.level + (node.module or ""), package)
                    names += [f"{source}.{alias.name}" for alias in node.names]
    return names
