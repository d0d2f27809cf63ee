"""Keep two workers of one machine from writing the same file.

A plain script does not ask whether it is the main process. So the other workers write to a *hidden*
folder of their own, inside the run's, and find their files there when they read them again. The
main process does that too while it repeats the steps before a checkpoint.

This covers Python's functions for files, `torch.save` and safetensors. Caches, temporary files and
files that are named after the process stay where they are.
"""

from __future__ import annotations

import builtins
import io
import os
import re
import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial, wraps
from pathlib import Path
from tempfile import gettempdir
from typing import Any

import safetensors.torch
import torch

from decent.files.hidden import hidden_path, reveal

SYSTEM = ("/dev", "/proc", "/sys", sys.prefix, sys.base_prefix)
SHARED = re.compile(r"cache[^/\\]*[/\\]|torchinductor|\.(lock|arrow|pyc)$", re.IGNORECASE)
"""paths that libraries share between processes by themselves"""
CACHE_VARIABLE = re.compile(r"^(HF|TORCH)_HOME$|_CACHE(_HOME|_DIR)?$")
TENSORBOARD = "events.out.tfevents"
"""begins the names of logs that have the id of the process, but should exist only once"""
WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT
PRIVATE_FILE, PRIVATE_FOLDER = 0o600, 0o700
"""the modes with which the module tempfile creates them"""

_stat = os.lstat
_mkdir = os.mkdir


def _exists(path: str) -> bool:
    try:
        _stat(path)
    except (OSError, ValueError):
        return False
    return True


def _is_in_folders(path: str, folders: Any) -> bool:
    return any(path == each or path.startswith(each + os.sep) for each in folders)


def _is_named_after_rank(me: int, real: Path) -> bool:
    has_number = re.search(rf"(?<![\dv.=]){me}(?!\d)", real.name) and real.parent.exists()
    has_folder = re.search(rf"(rank|worker)\D?{me}(?!\d)", str(real.parent))
    return bool(has_number or has_folder) and not real.exists()


class OwnFiles:
    """Redirects the files that this process writes to a private folder, once `begin` was called.

    `wait` is called before the script writes, or learns that a file of its project is missing.
    """

    def __init__(self, wait: Callable[[], None]) -> None:
        self._wait = wait
        self._root = ""
        self._is_main = True
        self._is_on = False
        self._work = os.getcwd()
        self._left_alone: list[str] = []
        self._temporary: set[str] = set()
        self._removed: set[str] = set()

    def begin(self, run: Path, hidden: Path, is_main: bool) -> None:
        """Start redirecting writes to the folder `hidden`; in the main process, only on request."""
        self._root = str(hidden.absolute())
        self._is_main = is_main
        caches = [value for name, value in os.environ.items() if CACHE_VARIABLE.search(name)]
        caches = [os.path.abspath(each) for each in caches if each]
        self._left_alone = [*SYSTEM, *caches, str(run.absolute()), str(run.resolve())]
        gettempdir()  # which tries to write there, once
        self._replace_functions()
        self._is_on = not is_main

    def hide_writes(self, is_replaying: bool) -> None:
        """Redirect the main process's file writes while it replays steps before a checkpoint."""
        if self._root and self._is_main:
            self._is_on = is_replaying

    def end(self, me: int | None) -> None:
        """Stop redirecting. The supervisor deletes the redirected files.

        If the script knows its rank `me`, files with that number in their name move to the path
        that it asked for, unless that exists.
        """
        if not self._root:
            return
        self._is_on = False
        root = Path(self._root)
        self._root = ""
        if me is not None and not self._is_main:
            reveal(root, partial(_is_named_after_rank, me))

    # where a path leads

    def _absolute_if_redirected(self, path: Any) -> str | None:
        """Return `path` as an absolute path, or None if it is exempt from redirection."""
        if not self._is_on or not isinstance(path, str | os.PathLike):
            return None
        real = os.path.abspath(os.fsdecode(path))
        left_alone = self._left_alone
        if _is_in_folders(real, [self._work]):  # which may be inside the run's folder
            left_alone = [each for each in left_alone if _is_in_folders(each, [self._work])]
            name = real[len(self._work) :]
        else:
            name = real.removeprefix(os.path.expanduser("~"))
        if _is_in_folders(real, left_alone) or _is_in_folders(real, self._temporary):
            return None
        is_setting = name != real and name.startswith(f"{os.sep}.")  # such as ~/.config
        return None if is_setting or SHARED.search(name) else real

    def _hidden_path(self, real: str) -> str:
        return hidden_path(self._root, real)

    def path_for_reading(self, path: Any) -> Any:
        """Return the path to read: the redirected copy of `path` if there is one, else `path`."""
        real = self._absolute_if_redirected(path)
        if real is None:
            return path
        hidden = self._hidden_path(real)
        if _is_in_folders(real, self._removed):
            return hidden
        if _exists(hidden):
            is_shared_folder = os.path.isdir(hidden) and _exists(real)
            return path if is_shared_folder else hidden
        if not _exists(real) and (_is_in_folders(real, [self._work]) or not os.path.isabs(path)):
            self._wait()
        return path

    def path_for_writing(self, path: Any, is_temporary: bool = False, keeps: bool = False) -> Any:
        """Return the path that a write to `path` goes to. `keeps` copies the old content there."""
        real = self._absolute_if_redirected(path)
        if real is None:
            return path
        folder, name = os.path.split(real)
        has_pid = re.search(rf"(?<!\d){os.getpid()}(?!\d)", name) and TENSORBOARD not in name
        if (is_temporary or has_pid) and _exists(folder):
            self._temporary.add(real)
            return path
        self._wait()
        hidden = self._hidden_path(real)
        os.makedirs(os.path.dirname(hidden), exist_ok=True)
        if keeps and not _exists(hidden) and not _is_in_folders(real, self._removed):
            with self._without_redirection(), suppress(OSError):
                (shutil.copytree if os.path.isdir(real) else shutil.copy)(real, hidden)
        return hidden

    @contextmanager
    def _without_redirection(self) -> Iterator[None]:
        self._is_on = False
        try:
            yield
        finally:
            self._is_on = True

    # the replaced functions

    def _replace_functions(self) -> None:
        self._patch_file_function(builtins, "open", self._open, "file")
        io.open = builtins.open
        self._patch_file_function(os, "open", self._open_descriptor)
        for name in ("stat", "lstat", "access", "readlink", "chdir", "listxattr", "getxattr"):
            self._patch_file_function(os, name, self._redirect_read)
        for name in ("chmod", "utime", "setxattr"):
            self._patch_file_function(os, name, self._change_metadata)
        for name in ("remove", "unlink", "rmdir"):
            self._patch_file_function(os, name, self._remove)
        for name in ("rename", "replace"):
            self._patch_file_function(os, name, self._rename, "src")
        for name in ("link", "symlink"):
            self._patch_file_function(os, name, self._redirect_destination, "src")
        self._patch_file_function(os, "mkdir", self._make_folder)
        self._patch_file_function(os, "listdir", self._list_folder)
        self._patch_file_function(os, "scandir", self._scan_folder)
        self._patch_file_function(shutil, "rmtree", self._remove)
        self._patch_file_function(torch, "save", self._redirect_destination, "obj")
        self._patch_file_function(torch.jit, "save", self._redirect_destination, "m")
        self._patch_file_function(
            safetensors.torch, "serialize_file", self._redirect_destination, "tensor_dict"
        )
        self._patch_file_function(safetensors.torch, "safe_open", self._redirect_read, "filename")
        self._patch_file_function(safetensors, "safe_open", self._redirect_read, "filename")

    def _patch_file_function(
        self, owner: Any, name: str, replacement: Callable[..., Any], first: str = "path"
    ) -> None:
        """Patch the file function `owner.name`, whose path parameter is called `first`."""
        original = getattr(owner, name, None)
        if original is None:  # on this system
            return

        @wraps(original, updated=())
        def replaced(*arguments: Any, **options: Any) -> Any:
            if first in options:
                arguments = (options.pop(first), *arguments)
            is_relative = any(v is not None for k, v in options.items() if k.endswith("dir_fd"))
            if not self._is_on or not arguments or is_relative:
                return original(*arguments, **options)
            return replacement(original, *arguments, **options)

        setattr(owner, name, replaced)
        for able in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
            if original in able:
                able.add(replaced)

    def _open(self, original: Any, file: Any, mode: str = "r", *more: Any, **options: Any) -> Any:
        if options.get("opener") is None:  # which would call os.open
            if {*"wax+"}.isdisjoint(mode):
                file = self.path_for_reading(file)
            else:
                file = self.path_for_writing(file, keeps="r" in mode or "a" in mode)
        return original(file, mode, *more, **options)

    def _open_descriptor(
        self, original: Any, path: Any, flags: int, mode: int = 0o777, **options: Any
    ) -> Any:
        if flags & WRITING and not os.path.isdir(path):
            is_temporary = bool(flags & os.O_EXCL) and mode == PRIVATE_FILE
            path = self.path_for_writing(path, is_temporary, keeps=not flags & os.O_CREAT)
        else:
            path = self.path_for_reading(path)
        return original(path, flags, mode, **options)

    def _redirect_read(self, original: Any, path: Any, *more: Any, **options: Any) -> Any:
        return original(self.path_for_reading(path), *more, **options)

    def _redirect_destination(self, original: Any, first: Any, *more: Any, **options: Any) -> Any:
        if more:
            more = (self.path_for_writing(more[0]), *more[1:])
        for name in options.keys() & {"f", "dst", "filename"}:
            options[name] = self.path_for_writing(options[name])
        return original(first, *more, **options)

    def _change_metadata(self, original: Any, path: Any, *more: Any, **options: Any) -> None:
        real = self._absolute_if_redirected(path)
        if real is None:
            original(path, *more, **options)
        elif _exists(self._hidden_path(real)):
            original(self._hidden_path(real), *more, **options)
        elif not _exists(real):
            raise FileNotFoundError(2, os.strerror(2), path)

    def _make_folder(self, original: Any, path: Any, mode: int = 0o777, **options: Any) -> None:
        original(self.path_for_writing(path, is_temporary=mode == PRIVATE_FOLDER), mode, **options)
        if self._is_main:  # which may write there after the steps that it repeats
            with suppress(OSError):
                original(path, mode, **options)

    def _remove(self, original: Any, path: Any, *more: Any, **options: Any) -> None:
        real = self._absolute_if_redirected(path)
        if real is None:
            self._temporary.discard(os.fspath(path))
            original(path, *more, **options)
            return
        if _exists(self._hidden_path(real)):
            original(self._hidden_path(real), *more, **options)
        self._removed.add(real)

    def _rename(self, original: Any, src: Any, dst: Any, **options: Any) -> None:
        real = self._absolute_if_redirected(src)
        source = src if real is None else self.path_for_writing(src, keeps=True)
        target = self.path_for_writing(dst)
        if source is src and target is dst:
            original(src, dst, **options)
            return
        with self._without_redirection():
            shutil.move(source, target)  # which also works between file systems
        if real is not None:
            self._removed.add(real)

    def _list_folder(self, original: Any, path: Any) -> list[Any]:
        if self._absolute_if_redirected(path) is None:
            return [*original(path)]
        with os.scandir(path) as entries:
            return [each.name for each in entries]

    def _scan_folder(self, original: Any, path: Any) -> Any:
        real = self._absolute_if_redirected(path)
        if real is None or not (self._removed or _exists(self._hidden_path(real))):
            return original(path if real is None else self.path_for_reading(path))
        found = {}
        with original(self.path_for_reading(path)) as entries:
            for each in entries:
                if os.path.join(real, each.name) not in self._removed:
                    found[each.name] = each
        with suppress(OSError), original(self._hidden_path(real)) as entries:
            for each in entries:
                if not (each.name in found and each.is_dir()):
                    found[each.name] = each
        return _ScandirIterator(iter(found.values()))


class _ScandirIterator:
    """An iterator over the entries of a folder, like that of `os.scandir`."""

    def __init__(self, entries: Iterator[Any]) -> None:
        self._entries = entries

    def __iter__(self) -> _ScandirIterator:
        return self

    def __next__(self) -> Any:
        return next(self._entries)

    def __enter__(self) -> _ScandirIterator:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def close(self) -> None:
        pass
