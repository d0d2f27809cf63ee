"""Keep the logs of a script that is resumed, although it runs again from its first line.

A *log* is a text file that the script has changed after its first step. Before that step, a script
may empty, delete or extend its logs in any way. So the supervisor copies them before the start, and
the worker puts them back at that step. While it repeats the steps before its checkpoint, its writes
are hidden (see `hidden`), and afterwards they follow the earlier rows.
"""

from __future__ import annotations

import filecmp
import gc
import os
import shutil
from contextlib import suppress
from io import TextIOWrapper
from pathlib import Path
from typing import IO, Any

from decent.files import hidden
from decent.files.run_folder import WorkerFolder
from decent.files.worker_log import say

LARGEST = 1 << 28
"""bytes from which a text file is taken for data, and not copied"""


def back_up(run: Path, worker: WorkerFolder) -> None:
    """Copy the logs of a worker's script, unless copies are there that were not put back yet."""
    if worker.log_copies.exists() or not worker.first_step.exists():
        return
    first_step_ns = worker.first_step.stat().st_mtime_ns
    for path, size in hidden.written_files(run, [worker]).items():
        with suppress(OSError):
            if 0 < size < LARGEST and path.stat().st_mtime_ns >= first_step_ns and _is_text(path):
                copy = Path(hidden.path_below(worker.log_copies, path))
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(path, copy)


def restore(worker: WorkerFolder) -> None:
    """Put back the logs that have changed since `back_up`, and delete the copies."""
    for copy, path in hidden.files_below(worker.log_copies):
        try:
            if not (path.exists() and filecmp.cmp(copy, path, shallow=False)):
                path.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(copy, path)
        except OSError as error:
            say(f"the earlier rows of {path} could not be put back: {error.strerror or error}")
    hidden.clear(worker.log_copies)


def _is_text(path: Path) -> bool:
    with path.open("rb") as file:
        return b"\0" not in file.read(4096)


class ResumedLogs:
    """Continues the logs in the process of a `worker`'s script, including those that are open."""

    def __init__(self, worker: WorkerFolder) -> None:
        self._worker = worker
        self._has_stepped = False
        self._muted: dict[TextIOWrapper, Path] | None = None  # only while steps are repeated

    def on_step(self, is_repeated: bool) -> None:
        """Note the script's first step, and the end of those that it repeats.

        Writes must not be hidden during the first call, nor once `is_repeated` is false.
        """
        if not self._has_stepped:
            self._has_stepped = True
            if is_repeated:
                self._muted = self._mute_open_logs()
                restore(self._worker)
            hidden.clear(
                self._worker.log_copies
            )  # with its own checkpoint, a script keeps its logs
            with suppress(OSError):
                self._worker.first_step.touch()
        elif self._muted is not None and not is_repeated:
            self._continue_open_logs(self._muted)
            self._muted = None

    def _mute_open_logs(self) -> dict[TextIOWrapper, Path]:
        logs = [path for _, path in hidden.files_below(self._worker.log_copies)]
        muted = {}
        for file in _open_text_files():
            for path in filter(Path.exists, logs):
                if os.path.samestat(os.fstat(file.fileno()), path.stat()):
                    muted[file] = path
        for file in muted:
            _redirect(file, Path(os.devnull))
        return muted

    def _continue_open_logs(self, muted: dict[TextIOWrapper, Path]) -> None:
        opened_later = {str(own): path for own, path in hidden.files_below(self._worker.hidden)}
        for file in _open_text_files():
            if path := muted.get(file) or opened_later.get(file.name):
                if not path.exists() and file not in muted:
                    file.flush()
                    path.parent.mkdir(parents=True, exist_ok=True)
                    shutil.copyfile(file.name, path)  # for its header
                _redirect(file, path)


def _open_text_files() -> list[TextIOWrapper]:
    """Return the text files that this process has open for writing."""
    found = []
    for each in gc.get_objects():
        if type(each) is TextIOWrapper:
            with suppress(ValueError):  # it is closed, or has no descriptor
                if each.writable() and each.fileno() > 2:
                    found.append(each)
    return found


def _redirect(file: IO[Any], path: Path) -> None:
    """Let an open `file` append to `path` from now on."""
    file.flush()
    with path.open("a+b") as target:
        os.dup2(target.fileno(), file.fileno(), inheritable=False)
