"""Notice which modules of decent any process loads while a part of the tests runs.

Python opens a module's file in `__pycache__`, or writes it, and Linux's inotify reports that. So
the tests run as always, and all their processes count: also those of another Python, or behind ssh.
So does anything else that uses this checkout at that time, which can only select more tests.
"""

from __future__ import annotations

import ctypes
import os
import select
import struct
import sys
import threading
from pathlib import Path

IN_OPEN = 0x20
IN_OVERFLOW = 0x4000
IN_IGNORED = 0x8000
"""the folder has been removed"""
EVENT = struct.Struct("iIII")
"""the number of the watch, the kind, a cookie, and the length of the name that follows"""
ELSEWHERE = ("PYTHONDONTWRITEBYTECODE", "PYTHONPYCACHEPREFIX")
"""variables with which Python does not use these files"""
POLL_S = 0.1


class LoadedModules:
    """Watches the modules in the folder `package` during a `with` block."""

    def __init__(self, package: Path) -> None:
        self._package = package
        self._folders: dict[int, Path] = {}  # by the number of the watch
        self._opened: set[tuple[int, bytes]] = set()
        self._is_complete = sys.platform == "linux" and not any(map(os.environ.get, ELSEWHERE))
        self._has_ended = threading.Event()
        self._reader: threading.Thread | None = None

    def __enter__(self) -> LoadedModules:
        if not self._is_complete:
            return self
        library = ctypes.CDLL(None)
        descriptor = library.inotify_init1(os.O_CLOEXEC)
        if descriptor < 0:
            self._is_complete = False
            return self
        for folder in {file.parent for file in self._package.rglob("*.py")}:
            (folder / "__pycache__").mkdir(exist_ok=True)
            watch = library.inotify_add_watch(descriptor, bytes(folder / "__pycache__"), IN_OPEN)
            self._folders[watch] = folder
            if watch < 0:
                self._is_complete = False
        self._reader = threading.Thread(target=self._read, args=[descriptor], daemon=True)
        self._reader.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._has_ended.set()
        if self._reader is not None:
            self._reader.join()

    @property
    def files(self) -> set[Path] | None:
        """The source files of the loaded modules; None if some may have been missed."""
        if not self._is_complete:
            return None
        found = {self._folders[watch] / f"{os.fsdecode(name)}.py" for watch, name in self._opened}
        return {file for file in found if file.is_file()} or None

    def _read(self, descriptor: int) -> None:
        """Read events until the block has ended and none is left."""
        while True:
            has_ended = self._has_ended.is_set()
            if select.select([descriptor], [], [], 0 if has_ended else POLL_S)[0]:
                self._note(os.read(descriptor, 1 << 20))
            elif has_ended:
                break
        os.close(descriptor)

    def _note(self, events: bytes) -> None:
        start = 0
        while start < len(events):
            watch, kind, _, length = EVENT.unpack_from(events, start)
            start += EVENT.size + length
            if kind & (IN_OVERFLOW | IN_IGNORED):
                self._is_complete = False
            elif length:
                name = events[start - length : start].rstrip(b"\0")
                self._opened.add((watch, name.partition(b".")[0]))
