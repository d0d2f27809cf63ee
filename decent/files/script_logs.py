"""Keep the logs of a script that is resumed, although it runs again from its first line.

A *log* is a text file that the script has changed after its first step. Before that step, a script
may empty, delete or extend its logs in any way, so the worker puts them back at that step (see
`earlier_files`). While it catches up, its writes are hidden (see `hidden`), and afterwards they
follow the earlier rows. Rows that were written after its checkpoint are cut off, because the script
will write them again.
"""

import gc
import os
import re
import stat
import zlib
from collections.abc import Iterator
from contextlib import suppress
from io import TextIOWrapper
from pathlib import Path
from typing import IO, Any

from decent.files import hidden
from decent.files.copies import copy_log
from decent.files.earlier_files import is_text
from decent.files.run_folder import WorkerFolder

CHECKED = 4096
"""The bytes before a log's end show whether it is still the same file."""
LogEnds = dict[str, list[int]]
"""the size of each log and a checksum, by its path from the run folder"""


def _checksum(path: Path, size: int) -> int:
    with path.open("rb") as file:
        file.seek(max(0, size - CHECKED))
        return zlib.crc32(file.read(min(size, CHECKED)))


class ResumedLogs:
    """Continues the logs in the process of a `worker`'s script, including those that are open."""

    def __init__(self, run: Path, worker: WorkerFolder) -> None:
        self._run = run.resolve()
        self._worker = worker
        self._muted: dict[TextIOWrapper, Path] = {}

    def ends(self) -> LogEnds:
        """Return the ends of the files to which the script appends, or which it keeps open."""
        paths = {*hidden.sizes_before_appending(self._worker)}
        for file, path in self._open_logs():
            paths.add(path)
            with suppress(OSError):
                file.flush()
                self._copy_of(path).parent.mkdir(parents=True, exist_ok=True)
                copy_log(path, self._copy_of(path))  # a bucket does not get an open file
        ends = {}
        for path in paths:
            with suppress(OSError, ValueError):  # it is gone, or on another drive
                size = path.stat().st_size
                ends[os.path.relpath(path, self._run)] = [size, _checksum(path, size)]
        return ends

    def cut(self, ends: LogEnds) -> None:
        """Let the logs have these `ends` again, unless they were rewritten since."""
        sizes = hidden.sizes_before_appending(self._worker)
        opened = {path for _, path in self._open_logs()}
        for path in opened:
            with suppress(OSError):
                if self._copy_of(path).stat().st_size > path.stat().st_size:
                    copy_log(self._copy_of(path), path)
        for name, end in ends.items():
            path = Path(os.path.normpath(self._run / name))
            sizes.pop(path, None)
            with suppress(OSError, ValueError):
                size, checksum = end
                if (size or path in opened) and checksum == _checksum(path, size):
                    sizes[path] = size
        for path, size in sizes.items():
            with suppress(OSError):
                if path.stat().st_size > size and is_text(path):
                    os.truncate(path, size)
                    if not size and path not in opened:
                        path.unlink()  # so that the script writes its header again

    def _copy_of(self, log: Path) -> Path:
        name = f"{zlib.crc32(os.fsencode(log)):08x}-{log.name}"
        return self._worker.saved_logs / "script" / name

    def _open_logs(self) -> Iterator[tuple[TextIOWrapper, Path]]:
        for file in open_files(TextIOWrapper):
            if isinstance(file.name, str) and not file.readable():
                path = Path(file.name).resolve()
                is_same = path.is_file() and os.path.samestat(os.fstat(file.fileno()), path.stat())
                if is_same and not path.is_relative_to(self._run):
                    yield file, path

    def mute(self) -> None:
        """Drop what the script writes to the logs that it has open."""
        for file, path in self._open_logs():
            self._muted[file] = path
            _redirect(file, Path(os.devnull))

    def unmute(self) -> None:
        """Let the open logs go on in their real files, which must not be hidden any more."""
        opened_later = {str(own): path for own, path in hidden.files_below(self._worker.hidden)}
        for file in open_files(TextIOWrapper):
            if path := self._muted.get(file) or opened_later.get(file.name):
                if not path.exists() and file not in self._muted:
                    file.flush()
                    path.parent.mkdir(parents=True, exist_ok=True)
                    path.write_bytes(_header_of(Path(file.name)))
                _redirect(file, path)
        self._muted = {}


def _header_of(log: Path) -> bytes:
    """Return the first line of a log, unless it has a number."""
    with log.open("rb") as file:
        line = file.readline()
    return b"" if re.search(rb"(?<![\w@])\d", line) else line


def open_files(*kinds: type) -> list[Any]:
    """Return the files of these `kinds` that this process has open for writing."""
    found = []
    for each in gc.get_objects():
        if type(each) in kinds:
            with suppress(ValueError, OSError):  # it is closed, or has no descriptor
                mode = os.fstat(each.fileno()).st_mode
                may_block = stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)
                if each.writable() and each.fileno() > 2 and not may_block:
                    found.append(each)
    return found


def _redirect(file: IO[Any], path: Path) -> None:
    """Let an open `file` append to `path` from now on."""
    file.flush()
    with path.open("a+b") as target:
        os.dup2(target.fileno(), file.fileno(), inheritable=False)
