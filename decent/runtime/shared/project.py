"""Finds the source files of the user's own that a run needs: its script, the modules that this
imports, and files that the configuration names. Nothing is imported or run."""

import ast
import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from importlib.util import resolve_name
from pathlib import Path
from typing import NamedTuple

from decent.config import NAMED, Config
from decent.inputs.notebook import python_sources
from decent.inputs.trust import is_import_path

SITE_FOLDERS = "site-packages", "dist-packages"
MOST_IN_FOLDER = 50
"""A folder with more files that are not code has data."""
STANDARD_LIBRARY = os.path.join(os.path.dirname(os.__file__), "")
DECENT = os.path.join(Path(__file__).parents[2], "")
CACHED = re.compile(r"__pycache__[\\/]([^.\\/]+)\.[^\\/]*pyc$")


class Imports(NamedTuple):
    """The user's `own` modules by name, and the top-level names of all other `libraries`."""

    own: dict[str, Path]
    libraries: set[str]


def package_of_file(path: str) -> str | None:
    """Return the name of the installed package that contains the file at the absolute `path`.

    Return "" for the standard library and decent, and None for the user's own files.
    """
    parts = path.split(os.sep)
    for position in reversed(range(len(parts) - 1)):
        if parts[position] in SITE_FOLDERS:
            return parts[position + 1].partition(".")[0]
    return "" if path.startswith((STANDARD_LIBRARY, DECENT)) else None


def source_file_of(path: str) -> str:
    """Return the source file of a module's cached code; any other path as it is."""
    return CACHED.sub(r"\1.py", path)


def find_references(config: Config) -> dict[str, str]:
    """Return the settings that refer to user code, such as {"task.name": "line.py:Line"}."""
    tables = {name: getattr(config, name) for name in NAMED}
    names = {f"{key}.name": table.name for key, table in tables.items() if table is not None}
    names["method.rounds"] = config.method.rounds
    return {key: name for key, name in names.items() if is_import_path(name)}


def find_modules(config: Config) -> dict[str, Path]:
    """Return the user's own modules that a run imports, by their names.

    A script imports modules from its own folder, and everything else from the current folder.
    """
    return find_imports(config).own


def find_imports(
    config: Config, home_of: Callable[[str], Path | None] = lambda name: None, always: bool = False
) -> Imports:
    """Find the local modules and the libraries that the user's code imports.

    `home_of` returns the folder of a top-level module that is the user's own, but is found
    elsewhere.

    With `always`, imports in functions, conditions and `try` blocks do not count.
    """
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
            modules = [*_locate_modules(name, folder)]
            home = None if modules else home_of(name.partition(".")[0])
            for module, file in modules if home is None else _locate_modules(name, home):
                if module not in found:
                    found[module] = file
                    left += _imported_names(file, module, always)
        own |= found
    top_level = {name.partition(".")[0] for name in names}
    libraries = top_level - {name.partition(".")[0] for name in own} - sys.stdlib_module_names
    return Imports(own, libraries)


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


def parse_source(data: bytes, name: str) -> ast.Module:
    """Return the syntax tree of the source file or notebook `name`. A file or cell with errors is
    left out: they are reported when it runs."""
    tree = ast.Module([], [])
    for source in python_sources(data, name):
        with suppress(SyntaxError, ValueError, RecursionError):
            tree.body += ast.parse(source).body
    return tree


def _imported_names(file: Path, module: str, always: bool) -> list[str]:
    """Return the dotted names that the source `file` of `module` imports.

    With `always`, only top-level import statements count.
    """
    package = module if file.name == "__init__.py" else module.rpartition(".")[0]
    names: list[str] = []
    with suppress(OSError):
        tree = parse_source(file.read_bytes(), file.name)
        for node in tree.body if always else ast.walk(tree):
            if isinstance(node, ast.Import):
                names += [alias.name for alias in node.names]
            elif isinstance(node, ast.ImportFrom):
                with suppress(ImportError):  # a relative import that leads out of the package
                    source = resolve_name("." * node.level + (node.module or ""), package)
                    names += [f"{source}.{alias.name}" for alias in node.names]
    return names
