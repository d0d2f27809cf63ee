"""A worker's hidden folder, which has its script's files below their absolute paths."""

import json
import os
import re
import shutil
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from glob import iglob
from itertools import islice
from pathlib import Path
from typing import Any

from decent.files.run_folder import RunFolder, WorkerFolder

SYSTEM = ("/dev", "/proc", "/sys", sys.prefix, sys.base_prefix)
SHARED = re.compile(r"cache[^/\\]*([/\\]|\.arrow$)|torchinductor|\.(lock|pyc)$", re.IGNORECASE)
"""paths that libraries share between processes by themselves"""
CACHE_VARIABLE = re.compile(r"^(HF|TORCH)_HOME$|_CACHE(_HOME|_DIR)?$")
TENSORBOARD = "events.out.tfevents"
"""begins the names of logs that have the id of the process, but should exist only once"""
LISTED = 200
"""At the start, so many folders are listed, if they have fewer than so many entries."""


def _upwards(path: str) -> Iterator[str]:
    """Yield a path, and the folders above it."""
    while path:
        yield path
        path = path.rpartition(os.sep)[0]


def _is_in_folders(path: str, folders: Collection[str]) -> bool:
    return any(each in folders for each in _upwards(path))


def _list_top_folders(top: str) -> dict[str, set[str]]:
    found = {}
    folders = [top]
    for folder in islice(folders, LISTED):
        with suppress(OSError), os.scandir(folder) as scan:
            entries = [*islice(scan, LISTED)]
            if len(entries) < LISTED:
                found[folder] = {each.path for each in entries}
                folders += [each.path for each in entries if each.is_dir() and each.name[0] != "."]
    return found


class HiddenFiles:
    """The files as one worker sees them: those of its hidden folder `root`, over the real ones.

    Caches, temporary files, files that are named after the process, and the folder `run` stay where
    they are. Methods return the very object that they got if a path needs no translation.
    `wait` is called before a write, and if a file of the project is missing.
    """

    def __init__(self, root: Path, run: Path, wait: Callable[[], None]) -> None:
        self.root = os.path.abspath(root)
        self.made: set[str] = set()
        """the folders that the script has asked to make"""
        self._wait = wait
        self._work = os.getcwd()
        self._settings = os.path.join(os.path.expanduser("~"), ".")  # such as ~/.config
        caches = [value for name, value in os.environ.items() if CACHE_VARIABLE.search(name)]
        exempt = [*SYSTEM, *caches, *map(str, (run, run.resolve(), root, root.resolve()))]
        exempt.append(str(RunFolder(run).live))
        self._exempt = {os.path.abspath(each) for each in exempt if each}
        self._temporary: set[str] = set()
        self._removed: set[str] = set()
        self._found: set[str] = set()
        self._at_start = _list_top_folders(self._work)

    def place(self, path: Any) -> Any:
        """Return where the worker's copy of `path` belongs."""
        name = os.fspath(path) if isinstance(path, os.PathLike) else path
        if not isinstance(name, str) or "://" in name or name in ("", os.devnull):
            return path
        real = os.path.abspath(name)
        for each in _upwards(real):
            if each in self._exempt or each in self._temporary:
                return path
            if each == self._work:  # which may be inside an exempt folder
                break
        top = self._work if each == self._work else os.path.dirname(self._settings)
        is_setting = real.startswith(self._settings) and not top.startswith(self._settings)
        hidden = path_below(self.root, real)
        if (is_setting or SHARED.search(real.removeprefix(top))) and not os.path.lexists(hidden):
            folder = os.path.dirname(real)
            if os.path.exists(folder) or not os.path.exists(path_below(self.root, folder)):
                return path
        return hidden

    def for_reading(self, path: Any) -> Any:
        """Return the path to read: the worker's copy of `path` if there is one, else `path`."""
        own = self.place(path)
        if own is path:
            return path
        real = os.path.abspath(path)
        if _is_in_folders(real, self._removed):
            return own
        if os.path.lexists(own):
            return path if os.path.isdir(own) and os.path.isdir(real) else own
        is_of_project = _is_in_folders(real, [self._work]) or not os.path.isabs(path)
        if is_of_project and not os.path.lexists(real):
            self._wait()
        if self.is_new(real) and os.path.lexists(real):
            self._found.add(real)
        return path

    def for_writing(self, path: Any, keeps: bool = False, is_temporary: bool = False) -> Any:
        """Return the path that a write to `path` goes to. `keeps` copies the old content there."""
        own = self.place(path)
        if own is path:
            return path
        real = os.path.abspath(path)
        folder, name = os.path.split(real)
        has_pid = re.search(rf"(?<!\d){os.getpid()}(?!\d)", name) and TENSORBOARD not in name
        is_private = has_pid or (is_temporary and folder not in self.made)
        if is_private and os.path.exists(folder) and not os.path.lexists(own):
            self._temporary.add(real)
            return path
        self._wait()
        os.makedirs(os.path.dirname(own), exist_ok=True)
        if keeps and not os.path.lexists(own) and not _is_in_folders(real, self._removed):
            with suppress(OSError):
                (shutil.copytree if os.path.isdir(real) else shutil.copy)(real, own)
        return own

    def is_new(self, path: Any) -> bool:
        """Return whether the script takes `path` for missing, even if the main process has made it.

        That holds for a file in one of its own folders that neither existed at the start, nor has
        been found since. A file elsewhere may be data that the main process has prepared.
        """
        if not isinstance(path, str | os.PathLike):
            return False
        real = os.path.abspath(path)
        if _is_in_folders(real, self._removed):
            return True
        folder = os.path.dirname(real)
        if real in self._found or not (folder == self._work or folder in self.made):
            return False
        for each in _upwards(real):
            if (listed := self._at_start.get(os.path.dirname(each))) is not None:
                return each not in listed
        return False

    def mark_removed(self, path: Any) -> None:
        """Hide the real file or folder `path` from the worker."""
        if self.place(path) is not path:
            self._removed.add(os.path.abspath(path))
        self._temporary.discard(os.path.abspath(path))

    def forget_removed(self) -> None:
        """Show the real files again that `mark_removed` has hidden."""
        self._removed.clear()

    def entries(self, folder: Any) -> list[os.DirEntry[str]] | None:
        """Return the entries of a folder, or None if the worker has changed nothing in it."""
        own = self.place(folder)
        if own is folder or not (self._removed or os.path.isdir(own)):
            return None
        found = {}
        try:
            with os.scandir(self.for_reading(folder)) as scan:
                found = {e.name: e for e in scan if os.path.abspath(e) not in self._removed}
        except FileNotFoundError:  # the main process may have renamed it just now
            if not os.path.isdir(own):
                raise
        with suppress(OSError), os.scandir(own) as scan:
            found |= {e.name: e for e in scan if not (e.name in found and e.is_dir())}
        return [*found.values()]

    def _is_input(self, word: str) -> bool:
        """Return whether a path or pattern names real files, and none of the worker's."""
        own = self.place(word)
        if own is not word and os.path.isdir(own):
            is_empty = not os.listdir(own)
            return is_empty and os.path.isdir(word) and not self.is_new(word)
        has_copy = own is not word and (os.path.lexists(own) or any(iglob(own)))
        is_new = os.path.lexists(word) and self.is_new(word)
        return any(iglob(word)) and not has_copy and not is_new

    def _is_own(self, word: str) -> bool:
        own = self.place(word)
        if own is word:
            return False
        is_inside = _is_in_folders(os.path.abspath(word), self.made - {*_upwards(os.getcwd())})
        return os.path.isfile(own) or (is_inside and not self._is_input(word))

    def folder_for_command(self, words: list[str]) -> str | None:
        """Return the hidden current folder if a command names the worker's files, else None."""
        if not any(map(self._is_own, words)):
            return None
        folder: str = self.place(os.getcwd())
        os.makedirs(folder, exist_ok=True)
        return folder

    def for_command(self, word: str) -> str:
        """Translate a word of a command that runs in `folder_for_command`."""
        if self._is_input(word):
            return os.path.join(os.getcwd(), word)
        if os.path.exists(word):  # a new file of the main process may be an input or an output
            self.for_writing(word, keeps=True)
        if os.sep in word and os.path.isdir(self.for_reading(os.path.dirname(word))):
            return os.path.join(os.getcwd(), self.for_writing(word))
        return word


def path_below(root: str | Path, real: str | Path) -> str:
    """Return the place of the absolute path `real` in the folder `root`."""
    return os.path.join(root, str(real).replace(":", "", os.name == "nt").lstrip(os.sep))


def files_below(root: Path) -> Iterator[tuple[Path, Path]]:
    """Yield each file in `root`, and the absolute path that it stands for."""
    for file in [*root.absolute().rglob("*")]:
        parts = file.relative_to(root.absolute()).parts
        if file.is_file():
            yield file, Path(f"{parts[0]}:\\", *parts[1:]) if os.name == "nt" else Path("/", *parts)


def clear(root: Path) -> None:
    """Delete the folder. Its content may come from anyone, and must not be left for `reveal`."""
    if root.is_symlink():
        root.unlink()
    elif root.exists():
        shutil.rmtree(root)


def reveal(root: Path, is_wanted: Callable[[Path], bool] = lambda real: True) -> int:
    """Move files from `root` to the paths that the script has asked for, and count them.

    An empty file replaces none: the script may write to it only in its main process.
    """
    count = 0
    for file, real in files_below(root):
        if is_wanted(real) and (file.stat().st_size or not real.exists()):
            real.parent.mkdir(parents=True, exist_ok=True)
            shutil.move(file, real)
            count += 1
    return count


def written_files(run: Path, workers: Sequence[WorkerFolder] = ()) -> dict[Path, int]:
    """Return the sizes of the files of the script, at these `workers` or all, without caches."""
    overlay = HiddenFiles(run, run, wait=lambda: None)
    sizes: dict[Path, int] = {}
    for path in noted_paths(workers or RunFolder(run).existing_workers()):
        is_cache = overlay.place(path) is path
        if not is_cache:
            with suppress(OSError):
                files = path.parent.rglob("*") if path.name == "**" else [path]
                sizes |= {each: each.stat().st_size for each in files if each.is_file()}
    return sizes


def noted_paths(workers: Iterable[WorkerFolder]) -> Iterator[Path]:
    """Yield the paths that the workers' scripts have written. "**" stands for a folder's files."""
    for worker in workers:
        with suppress(OSError):
            for line in {*worker.written.read_bytes().splitlines()}:
                with suppress(ValueError, TypeError):  # a line that a full disk has cut
                    yield Path(json.loads(line))


def sizes_before_appending(worker: WorkerFolder) -> dict[Path, int]:
    """Return the files to which a worker's script has appended, with the sizes that they had."""
    sizes: dict[Path, int] = {}
    with suppress(OSError):
        for line in worker.written.read_bytes().splitlines():
            with suppress(ValueError):
                match json.loads(line):
                    case [str(path), int(size)]:
                        sizes.setdefault(Path(path).resolve(), size)
    return sizes
