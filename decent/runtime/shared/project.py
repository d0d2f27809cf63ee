"""Finds the source files of the user's own that a run needs: its script, the modules that this
imports, and files that the configuration names. Nothing is imported or run."""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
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
    return _find_imports(config, always=False)[0]


def find_libraries(config: Config, always: bool = False) -> set[str]:
    """Return the names of the other top-level modules that the user's code imports.

    With `always`, imports in functions, conditions and `try` blocks do not count.
    """
    own, names = _find_imports(config, always)
    top_level = {name.partition(".")[0] for name in names}
    return top_level - {name.partition(".")[0] for name in own} - sys.stdlib_module_names


def _find_imports(config: Config, always: bool) -> tuple[dict[str, Path], set[str]]:
    """Return the user's own modules by name, and all names that are imported."""
    here = Path.cwd()
    starts: list[tuple[list[str], Path]] = []
    if config.script.file is not None:
        script = Path(config.script.file).resolve()
        starts.append((_imported_names(script, "", always), script.parent))
    if config.script.module is not None:
        starts.append(([config.script.module, f"{config.script.module}.__main__"], here))
    if config.script.command is not None:
        starts.append(([config.script.package], here))
    for reference in find_references(config).values():
        place = reference.rpartition(":")[0]
        is_file = place.endswith(".py")
        starts.append((_imported_names(here / place, "", always) if is_file else [place], here))
    own: dict[str, Path] = {}
    names: set[str] = set()
    for left, folder in starts:
        found: dict[str, Path] = {}
        while left:
            name = left.pop()
            names.add(name)
            for module, file in _locate_modules(name, folder):
                if module not in found:
                    found[module] = file
                    left += _imported_names(file, module, always)
        own |= found
    return own, names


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


def parse_source(source: bytes) -> ast.Module:
    """Return the syntax tree of a source file; an empty one if it has errors, which are reported
    when it runs."""
    with suppress(SyntaxError, ValueError, RecursionError), PARSING:
        return ast.parse(source)
    return ast.Module([], [])


def _imported_names(file: Path, module: str, always: bool) -> list[str]:
    """Return the names that a source file imports: modules, or what is in them. `module` is its own
    name, which relative imports depend on. For `always`, see `find_libraries`."""
    package = module if file.name == "__init__.py" else module.rpartition(".")[0]
    names: list[str] = []
    with suppress(OSError):
        tree = parse_source(file.read_bytes())
        for node in tree.body if always else ast.walk(tree):
            if isinstance(node, ast.Import):
                names += [alias.name for alias in node.names]
            elif isinstance(node, ast.ImportFrom):
                with suppress(ImportError):  # a relative import that leads out of the package
                    source = resolve_name("." * node.level + (node.module or ""), package)
                    names += [f"{source}.{alias.name}" for alias in node.names]
    return names
