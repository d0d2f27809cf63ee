"""Copies the files of an ensemble's folder that another machine lacks, in either direction.

A training deletes its older checkpoints meanwhile, so the source holds its files open.
"""

import os
import shutil
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, BinaryIO

from decent.errors import RuntimeFault
from decent.files import arrivals, digests

MESSAGE_BYTES = 1 << 20
UNFINISHED = ".arriving"
CHECKPOINTS = "checkpoints"

Files = Any
"""`LocalFiles`, or a host that has its methods"""


@dataclass
class LocalFiles:
    """The files in a `folder` of this machine, by names that are relative to it."""

    folder: Path
    _held: dict[str, BinaryIO] = field(default_factory=dict)

    def names(self, below: str) -> list[str]:
        """Return the file `below`, or the files in that folder."""
        top = self._path(below)
        files = filter(Path.is_file, [top, *sorted(top.rglob("*"))])
        return [each.relative_to(self.folder).as_posix() for each in files]

    # the source

    def hold(self, names: list[str]) -> dict[str, int]:
        """Open those files that are still there until `release`, and return their sizes."""
        sizes = {}
        for name in names:
            with suppress(FileNotFoundError):
                self._held[name] = self._path(name).open("rb")
                sizes[name] = os.fstat(self._held[name].fileno()).st_size
        return sizes

    def digest(self, name: str, count: int) -> bytes:
        return arrivals.digest_of_first(self._held[name], count)

    def read(self, name: str, offset: int) -> bytes:
        self._held[name].seek(offset)
        return self._held[name].read(MESSAGE_BYTES)

    def release(self, names: list[str]) -> None:
        for name in names:
            self._held.pop(name).close()

    # the target

    def known_part(self, name: str, size: int) -> tuple[int, bytes]:
        return arrivals.known_part(self._path(name), size)

    def write(self, name: str, offset: int, data: bytes) -> None:
        arrivals.write_at(self._path(name + UNFINISHED), offset, [data])

    def complete(self, name: str, digest: bytes) -> None:
        arrivals.complete(self._path(name + UNFINISHED), digest, self._path(name))

    def remove(self, name: str) -> None:
        shutil.rmtree(self._path(name), ignore_errors=True)
        self._path(name).unlink(missing_ok=True)

    def _path(self, name: str) -> Path:
        if Path(name).is_absolute() or ".." in Path(name).parts:
            raise RuntimeFault(f"another machine has named a file outside the ensemble: {name!r}")
        return self.folder / name


def newest_checkpoint(names: Iterable[str]) -> list[str]:
    """Return the files of the newest whole checkpoint among those of a training."""
    found = [k for k in names if k.endswith(digests.SUFFIX) and Path(k).parent.name == CHECKPOINTS]
    return [max(found).removesuffix(digests.SUFFIX), max(found)] if found else []


def mirror(source: Files, target: Files, paths: Iterable[str]) -> None:
    """Copy these files and folders from `source` to `target`, and delete others in them there.

    Of a training's checkpoints, only the newest is copied.
    """
    for below in paths:
        names = [k for k in source.names(below) if Path(k).is_relative_to(below)]
        wanted = [k for k in names if Path(k).parent.name != CHECKPOINTS]
        wanted = [k for k in wanted if not k.endswith(UNFINISHED)] + newest_checkpoint(names)
        for name in target.names(below):
            if name.endswith(UNFINISHED) and name.removesuffix(UNFINISHED) not in wanted:
                target.remove(name)
        sizes = source.hold(wanted)
        try:
            for name in filter(sizes.__contains__, wanted):
                _copy(source, target, name, sizes[name])
        finally:
            source.release([*sizes])
        if len(sizes) == len(wanted):  # otherwise an old checkpoint may be the only whole one
            for name in {*target.names(below)} - {*wanted}:
                target.remove(name)


def _copy(source: Files, target: Files, name: str, size: int) -> None:
    """Copy the first `size` bytes of a file that is held; a log may have grown since."""
    digest = source.digest(name, size)
    if [*target.known_part(name, size + 1)] == [size, digest]:
        return
    start, known = target.known_part(name + UNFINISHED, size)
    if start and source.digest(name, start) != known:
        start = 0
    for offset in range(start, size, MESSAGE_BYTES) or [size]:
        target.write(name, offset, source.read(name, offset)[: size - offset])
    target.complete(name, digest)
