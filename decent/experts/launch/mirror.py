"""Copies the files of an ensemble's folder that another machine lacks, in either direction."""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Protocol

from decent.errors import RuntimeFault

PIECE_BYTES = 4 << 20
UNFINISHED = ".arriving"


class Files(Protocol):
    """A folder on any machine. Names are relative to it."""

    def digests(self, below: str) -> dict[str, str]: ...

    def read(self, name: str, offset: int) -> bytes | None: ...

    def write(self, name: str, offset: int, data: bytes) -> None: ...

    def remove(self, name: str) -> None: ...


@dataclass
class LocalFiles:
    """The files in a `folder` of this machine. A training may replace them at any time."""

    folder: Path

    def digests(self, below: str) -> dict[str, str]:
        """Return the digest of the file `below`, or of each file in that folder."""
        top = self._path(below)
        found = {}
        for file in (top, *sorted(top.rglob("*"))):
            with suppress(FileNotFoundError):
                if file.is_file() and file.suffix != UNFINISHED:
                    status = file.stat()
                    digest = _digest(file, status.st_mtime_ns, status.st_size)
                    found[file.relative_to(self.folder).as_posix()] = digest
        return found

    def read(self, name: str, offset: int) -> bytes | None:
        """Return a piece of a file, or None if the file is gone."""
        with suppress(FileNotFoundError), self._path(name).open("rb") as file:
            file.seek(offset)
            return file.read(PIECE_BYTES)
        return None

    def write(self, name: str, offset: int, data: bytes) -> None:
        """Add a piece to a file, which appears with its first short piece."""
        unfinished = self._path(name + UNFINISHED)
        unfinished.parent.mkdir(parents=True, exist_ok=True)
        with unfinished.open("ab" if offset else "wb") as file:
            file.write(data)
        if len(data) < PIECE_BYTES:
            unfinished.replace(self._path(name))

    def remove(self, name: str) -> None:
        shutil.rmtree(self._path(name), ignore_errors=True)
        self._path(name).unlink(missing_ok=True)

    def _path(self, name: str) -> Path:
        if Path(name).is_absolute() or ".." in Path(name).parts:
            raise RuntimeFault(f"another machine has named a file outside the ensemble: {name!r}")
        return self.folder / name


@lru_cache(maxsize=4096)
def _digest(file: Path, modified_ns: int, size: int) -> str:
    with file.open("rb") as stream:
        return hashlib.file_digest(stream, "sha256").hexdigest()


def mirror(source: Files, target: Files, names: Iterable[str]) -> None:
    """Make these files and folders of `target` as they are in `source`."""
    for below in names:
        theirs = source.digests(below)
        ours = target.digests(below)
        lacking = [k for k in theirs if ours.get(k) != theirs[k] and Path(k).is_relative_to(below)]
        copied = [_copy(source, target, name) for name in lacking]
        if all(copied):  # otherwise an old checkpoint may be the only whole one
            for name in ours.keys() - theirs.keys():
                target.remove(name)


def _copy(source: Files, target: Files, name: str) -> bool:
    offset = 0
    while (data := source.read(name, offset)) is not None:
        target.write(name, offset, data)
        if len(data) < PIECE_BYTES:
            return True
        offset += len(data)
    return False
