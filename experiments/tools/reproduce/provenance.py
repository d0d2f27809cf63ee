"""Identify the code that has produced a result, and keep results only for that code."""

import hashlib
import json
import shutil
import subprocess
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from importlib.metadata import version
from pathlib import Path
from typing import Any

TOOLS = Path(__file__).resolve().parents[1]
PACKAGE = TOOLS.parents[1] / "decent"


def digest_code(paths: Iterable[Path]) -> str:
    """Return a digest of these files and folders of Python, and of torch's and NumPy's versions."""
    digest = hashlib.sha256(f"{version('torch')} {version('numpy')}".encode())
    for path in paths:
        for file in sorted(path.rglob("*.py")) if path.is_dir() else [path]:
            name = file.relative_to(path.parent).as_posix()
            digest.update(name.encode() + b"\0" + file.read_bytes())
    return digest.hexdigest()[:12]


def digest_experiment(folder: Path) -> str:
    """Return a digest of decent, the tools, the experiment in `folder`, and the shared modules."""
    modules = [*sorted(folder.glob("*.py")), *sorted(folder.parent.glob("*.py"))]
    return digest_code([PACKAGE, TOOLS, *modules])


def describe_commit(clone: Path = PACKAGE.parent) -> str:
    """Return the commit of a clone of decent, and say if its code has changed since."""
    if not ((clone / ".git").exists() and shutil.which("git")):
        return "unknown"
    git = ["git", "--no-optional-locks", "-C", str(clone)]
    try:
        commit = subprocess.check_output([*git, "rev-parse", "--short=8", "HEAD"], text=True)
        changes = subprocess.check_output([*git, "status", "-s", "decent", "experiments/*.py"])
    except subprocess.CalledProcessError:
        return "unknown"
    return f"{commit.strip()} with changes" if changes else commit.strip()


class KeptResults:
    """Computes each result once for a version of the code.

    With a `path`, results are appended to that file, so that an interrupted experiment continues.
    """

    def __init__(self, path: str | Path = "") -> None:
        self._path = Path(path) if path else None
        self._results: dict[str, Any] = {}

    def get(self, code: str, run: Sequence[Any], compute: Callable[[], Any]) -> Any:
        """Return what the `code` with this digest computes for the settings `run`."""
        key = json.dumps([code, run])
        if key not in self._results:
            self._read()
        if key not in self._results:
            self._results[key] = compute()
            if self._path is not None:
                self._path.parent.mkdir(parents=True, exist_ok=True)
                with self._path.open("a") as file:
                    print(json.dumps([code, run, self._results[key]]), file=file)
        return self._results[key]

    def _read(self) -> None:
        if self._path is not None and self._path.exists():
            for line in self._path.read_text().splitlines():
                with suppress(ValueError):  # a line that is cut off, or names no code
                    code, run, result = json.loads(line)
                    self._results[json.dumps([code, run])] = result
