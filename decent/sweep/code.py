"""Tells whether the code of a finished run is still the same."""

import hashlib
import os
import sys
import sysconfig
from collections.abc import Mapping
from functools import cache
from importlib import metadata
from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[1]
HOMES = PACKAGE, Path(sysconfig.get_path("stdlib"))
LIBRARIES = {"site-packages", "dist-packages"}


def digest_of(file: Path) -> str:
    """Return the digest of a file, or an empty text if it is gone."""
    return _digest(file, file.stat().st_mtime_ns) if file.is_file() else ""


@cache
def _digest(file: Path, modified_ns: int) -> str:
    with file.open("rb") as stream:
        return hashlib.file_digest(stream, "sha256").hexdigest()


@cache
def installed_code() -> list[str]:
    """Return a digest of decent's source, and the versions of torch and NumPy."""
    digests = "".join(map(digest_of, sorted(PACKAGE.rglob("*.py"))))
    return [
        hashlib.sha256(digests.encode()).hexdigest(),
        *map(metadata.version, ("torch", "numpy")),
    ]


def imported_code() -> dict[str, str]:
    """Return the digests of the user's modules in this process, as they were when first seen.

    Files that a configuration names are left out, because they belong to their own runs only.
    """
    files = [
        vars(module).get("__file__")
        for name, module in list(sys.modules.items())
        if hasattr(module, "__dict__") and not name.startswith(("decent_plugin_", "__"))
    ]
    return {
        file: digest for file in files if isinstance(file, str) and (digest := _first_digest(file))
    }


@cache
def _first_digest(name: str) -> str:
    file = Path(name)
    if not os.path.isabs(name) or LIBRARIES & {*file.parts} or any(map(file.is_relative_to, HOMES)):
        return ""
    return digest_of(file)


def changed_files(code: Mapping[str, str]) -> list[str]:
    """Return the files of `imported_code` that have other content now. Some were temporary."""
    return [name for name, digest in code.items() if digest_of(Path(name)) not in (digest, "")]
