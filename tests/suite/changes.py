"""Which parts have changed since they last passed.

A fresh clone has no commit to compare with. So tests/passed.json records, for each part, a digest
of the files with which it passed.
"""

from __future__ import annotations

import ast
import hashlib
import json
import tomllib
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from suite.parts import ENGINE, Part, parts_in

RECORD = "tests/passed.json"
VERSIONS = ("pyproject.toml", "constraints.txt")


def files_of(part: Part, root: Path) -> set[Path]:
    """Return the tests of `part`, their helpers, its sources, and what all these import directly.

    What those modules import in turn is left to the tests of the core.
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


def has_changed(part: Part, root: Path) -> bool:
    """Return whether `part` has yet to pass with its present files."""
    return _read_record(root).get(part.name) != digest_of(part, root)


def record_pass(part: Part, digest: str, root: Path) -> None:
    """Record that `part` has passed with the files that have this digest."""
    record = _read_record(root) | {part.name: digest}
    (root / RECORD).write_text(json.dumps(record, indent=2, sort_keys=True) + "\n")


def _read_record(root: Path) -> dict[str, str]:
    file = root / RECORD
    return json.loads(file.read_text()) if file.exists() else {}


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
