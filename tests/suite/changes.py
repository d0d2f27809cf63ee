"""The files on which a part of the tests depends, and their digests."""

from __future__ import annotations

import ast
import hashlib
import json
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from pathlib import Path

from suite.parts import ENGINE, Part, parts_in

VERSIONS = ("pyproject.toml", "constraints.txt")


def files_of(part: Part, root: Path) -> set[Path]:
    """Return the tests of `part`, their helpers, its sources, and what all these import directly.

    What those modules import in turn is observed when the part runs (see `suite.loaded`).
    """
    own = _with_helpers(_tests_of(part, root), root)
    for pattern in part.sources:
        for path in root.glob(pattern):
            found = [path, *path.rglob("*")]
            own |= {each for each in found if each.is_file() and "__pycache__" not in each.parts}
    used = {module for file in own if file.suffix == ".py" for module in _imports(file, root)}
    if not part.follows_engine:
        used = {file for file in used if not any(root / each in file.parents for each in ENGINE)}
    return own | used | {root / name for name in VERSIONS}


def digest_of(part: Part, root: Path) -> str:
    """Return a digest of the names and contents of the files of `part`."""
    digest = hashlib.sha256()
    for name in sorted(file.relative_to(root).as_posix() for file in files_of(part, root)):
        digest.update(name.encode() + hashlib.sha256(_content(root / name)).digest())
    return digest.hexdigest()[:16]


def module_digests(root: Path) -> dict[str, bytes]:
    """Return a digest of each module of decent, by its path below `root`."""
    files = {file.relative_to(root).as_posix(): file for file in root.glob("decent/**/*.py")}
    return {name: hashlib.sha256(file.read_bytes()).digest() for name, file in files.items()}


def by_folder(modules: Iterable[Path], root: Path) -> dict[str, str]:
    """Return the files of `modules` in the short form of `Pass.loaded`."""
    names: dict[str, list[str]] = {}
    for file in sorted(modules):
        names.setdefault(file.parent.relative_to(root).as_posix(), []).append(file.stem)
    return {folder: " ".join(each) for folder, each in names.items()}


def digest_of_loaded(loaded: Mapping[str, str] | None, modules: Mapping[str, bytes]) -> str:
    """Return a digest of the `loaded` ones among `module_digests`; of all if they are not known."""
    names = [*modules]
    if loaded is not None:
        names = [f"{folder}/{each}.py" for folder in loaded for each in loaded[folder].split()]
    digest = hashlib.sha256()
    for name in sorted(names):
        digest.update(name.encode() + modules.get(name, b""))
    return digest.hexdigest()[:16]


def _content(file: Path) -> bytes:
    """Return the bytes of a file; of a page only its code, and of pyproject.toml the versions."""
    if file.suffix == ".md":
        return b"".join(file.read_bytes().split(b"```")[1::2])
    if file.name != "pyproject.toml":
        return file.read_bytes()
    project = tomllib.loads(file.read_text("utf-8"))["project"]
    return json.dumps([project["dependencies"], project.get("optional-dependencies")]).encode()


def _tests_of(part: Part, root: Path) -> set[Path]:
    tests = root / "tests"
    names = {file: file.relative_to(tests).as_posix() for file in tests.rglob("test_*.py")}
    return {
        file
        for file, name in names.items()
        if part.names_in(name) and part in parts_in(name, file.read_text("utf-8"))
    }


def _with_helpers(files: set[Path], root: Path) -> set[Path]:
    """Add the conftest.py of their folders, and all that they import from tests/."""
    tests = root / "tests"
    folders = {folder for file in files for folder in file.parents if tests in folder.parents}
    waiting = files | {file for folder in folders for file in folder.glob("conftest.py")}
    found: set[Path] = set()
    while waiting:
        file = waiting.pop()
        found.add(file)
        waiting |= {each for each in _imports(file, root) if tests in each.parents} - found
    return found


def _imports(file: Path, root: Path) -> Iterator[Path]:
    """Yield the files of this project that `file` imports, inside of functions too."""
    for module, name in _imported_names(file.read_bytes()):
        yield from _files_that_define(module, name, root)


def _files_that_define(module: str, name: str, root: Path) -> Iterator[Path]:
    """Yield the file of `module`, and the one from which a package takes `name`."""
    file = _file_of(f"{module}.{name}", root) or _file_of(module, root)
    if file is None:
        return
    yield file
    if file.name == "__init__.py":
        for inner, offered in _imported_names(file.read_bytes()):
            if name and offered == name and inner != module:
                yield from _files_that_define(inner, name, root)


def _file_of(module: str, root: Path) -> Path | None:
    for folder in (root, root / "tests"):
        path = folder.joinpath(*module.split("."))
        for file in (path / "__init__.py", path.with_suffix(".py")):
            # On macOS and Windows, the class Topology must not be taken for topology.py.
            if file.is_file() and module.islower():
                return file
    return None


@cache
def _imported_names(source: bytes) -> list[tuple[str, str]]:
    """Return the module and the name of each import. `import module` has an empty name."""
    found = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            found += [(alias.name, "") for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and node.module:
            found += [(node.module, alias.name) for alias in node.names]
    return found
