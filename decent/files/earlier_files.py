"""Keep the files that a script has from before a break, until it has shown that it knows its past.

A script that runs again may replace its best model with a worse one, or empty its log. So while the
files are *protected*, each is copied to the run folder before its first change. If the script gets
its whole past, the copies are dropped. Otherwise the launcher puts them back when the worker has
ended, sets the later versions aside, and lets the run fail.

Python announces most writes before they happen (see `decent.process.written_files`). Files that the
script has written in another way are copied in advance. Another program may be their author, so
these stay in place, and the copy is set aside.
"""

import filecmp
import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cached_property
from pathlib import Path

import msgspec

from decent.files import hidden
from decent.files.run_folder import RunFolder, WorkerFolder
from decent.files.writing import replacing_atomically, warn_on_os_error, write_atomic

BLOCK_BYTES = 1 << 20
MAX_DESCRIPTORS = 1024
CHANGED = (
    "the script did not get its whole past after a break, and has changed {names}, which may have "
    "been better before. Compare with the other versions in {folder}, and keep the better ones"
)


class Protection(msgspec.Struct):
    """Applies to the files that were last changed between these times."""

    since_ns: int
    """0 if the script has not trained with this run folder before"""
    until_ns: int
    lacks_past: bool = False
    """False as long as the script may still get its past"""


class EarlierFiles:
    """The copies in the folder `run`. All processes of a machine share them."""

    def __init__(self, run: Path) -> None:
        self._run = run
        self._folder = RunFolder(run).script_files.absolute()
        self._copies = self._folder / "copies"
        self._record = self._folder / "protection.json"
        self._faults = self._folder / "faults.txt"

    @property
    def protection(self) -> Protection | None:
        """None while the script may replace its files freely."""
        try:
            return msgspec.json.decode(self._record.read_bytes(), type=Protection)
        except OSError, msgspec.DecodeError:
            return None

    def protect(self, worker: WorkerFolder) -> None:
        """Protect the files that have changed since the first step of `worker`, or else all."""
        if self.protection is None:
            since_ns = 0
            if worker.first_step.exists():
                since_ns = max(1, worker.first_step.stat().st_mtime_ns)
            self._store(Protection(since_ns, time.time_ns()))

    def protect_to_end(self, known_ns: int) -> None:
        """Note that the script knows only those files that are older than `known_ns`."""
        if (now := self.protection) is not None and not now.lacks_past:
            self._store(Protection(max(known_ns, now.since_ns), now.until_ns, lacks_past=True))
            for copy, _ in hidden.files_below(self._copies):
                if copy.stat().st_mtime_ns < known_ns:
                    copy.unlink()

    def _store(self, protection: Protection) -> None:
        with warn_on_os_error(f"write {self._record}"):
            write_atomic(self._record, msgspec.json.encode(protection))

    def release(self) -> None:
        """End the protection and drop the copies, unless the script lacks its past."""
        if (now := self.protection) is None or not now.lacks_past:
            self._clear()

    def _clear(self) -> None:
        with suppress(OSError):
            self._record.unlink(missing_ok=True)
            hidden.clear(self._copies)
            self._folder.rmdir()

    @cached_property
    def _view(self) -> hidden.HiddenFiles:
        return hidden.HiddenFiles(self._run, self._run, wait=lambda: None)

    def protected(self, path: Path) -> Iterator[Path]:
        """Yield the protected files at or below the absolute `path`. Caches are not protected."""
        if (now := self.protection) is not None and self._view.place(path) is not path:
            for file in [path, *path.rglob("*")]:
                is_due = file.is_file() and now.since_ns <= file.stat().st_mtime_ns < now.until_ns
                if is_due and self._view.place(file) is not file:
                    yield file

    def keep(self, path: Path) -> list[Path]:
        """Copy and return what is protected at or below `path`, because it is about to change."""
        files = [*self.protected(path)]
        for file in files:
            copy = Path(hidden.path_below(self._copies, file))
            if not copy.exists():
                with replacing_atomically(copy) as temporary:
                    _copy(file, temporary)
        return files

    def keep_unannounced(self) -> None:
        """Copy the files in the script's folders that it has not written in a known way."""
        noted = {*hidden.noted_paths(RunFolder(self._run).existing_workers())}
        folders = {each.parent for each in noted if each.is_relative_to(Path.cwd())}
        folders |= {Path.cwd(), *filter(Path.is_dir, noted)}
        for folder in folders - {each.parent for each in noted if each.name == "**"}:
            with suppress(OSError):
                for file in filter(Path.is_file, {*folder.iterdir()} - noted):
                    if any(self.protected(file)) and not _is_open(file):
                        self.keep(file)

    def changed(self) -> list[tuple[Path, Path, bool]]:
        """Return each copy whose file has changed, that file, and whether the script has done it.

        Other programs may append to their files, and delete them.
        """
        noted = {*hidden.noted_paths(RunFolder(self._run).existing_workers())}
        found = []
        for copy, real in hidden.files_below(self._copies):
            if real in noted or any(each / "**" in noted for each in real.parents):
                if not (real.is_file() and filecmp.cmp(copy, real, shallow=False)):
                    found.append((copy, real, True))
            elif real.is_file() and not _extends(real, copy):
                found.append((copy, real, False))
        return found

    def undo(self, is_wanted: Callable[[Path], bool] = lambda copy: True) -> None:
        """Undo what a script has written before it was back in the run, if it has run here before.

        Binary files that it keeps open stay as they are.
        """
        if (now := self.protection) is not None and now.since_ns and not now.lacks_past:
            for copy, real, is_of_script in self.changed():
                if is_of_script and is_wanted(copy) and (is_text(copy) or not _is_open(real)):
                    _put_back(copy, real)

    def settle(self, has_failed: bool = True) -> None:
        """Put the earlier files back, because the script has ended."""
        if has_failed:
            self.undo()
        if (now := self.protection) is None or not now.lacks_past:
            self.release()
            return
        lost = [each for each in self.changed() if not _extends(each[1], each[0])]
        aside = self._next_folder()
        if lost:
            names = ", ".join(sorted({real.name for _, real, _ in lost})[:10])
            self.add_fault(CHANGED.format(names=names, folder=aside))
        for copy, real, is_of_script in lost:
            other = Path(hidden.path_below(aside, str(real).removeprefix(f"{Path.cwd()}{os.sep}")))
            other.parent.mkdir(parents=True, exist_ok=True)
            if not is_of_script:
                shutil.move(copy, other.with_stem(f"{real.stem}.before"))
                continue
            if real.exists():
                shutil.move(real, other.with_stem(f"{real.stem}.after"))
            _put_back(copy, real)
        self._clear()

    def set_aside(self) -> None:
        """Keep the copies where they are. A foreign run folder may not write to other folders."""
        if (now := self.protection) is not None and now.lacks_past and self._copies.exists():
            aside = self._copies.rename(self._next_folder())
            self.add_fault(CHANGED.format(names="its files", folder=aside))
        self._clear()

    def _next_folder(self) -> Path:
        return self._folder / f"break-{1 + len([*self._folder.glob('break-*')])}"

    @property
    def faults(self) -> list[str]:
        """The reasons for which the run may not end as a success."""
        return self._faults.read_text("utf-8").splitlines() if self._faults.exists() else []

    def forget_faults(self) -> None:
        """Delete the recorded faults, because the script starts again at its first step."""
        self._faults.unlink(missing_ok=True)

    def add_fault(self, text: str) -> None:
        write_atomic(self._faults, "\n".join(dict.fromkeys([*self.faults, text])).encode())


def is_text(path: Path) -> bool:
    """Return whether a file begins like a text."""
    with path.open("rb") as file:
        return b"\0" not in file.read(4096)


def _is_open(file: Path) -> bool:
    """Return whether this process has `file` open, as it has a database."""
    with suppress(OSError):
        wanted = file.stat()
        for descriptor in range(MAX_DESCRIPTORS):
            with suppress(OSError):
                if os.path.samestat(os.fstat(descriptor), wanted):
                    return True
    return False


def _extends(file: Path, beginning: Path) -> bool:
    """Return whether `file` has all the bytes of `beginning` at its start, as a log has."""
    if not file.is_file():
        return False
    with file.open("rb") as whole, beginning.open("rb") as part:
        while block := part.read(BLOCK_BYTES):
            if whole.read(len(block)) != block:
                return False
    return True


def _copy(source: Path, target: Path) -> None:
    shutil.copyfile(source, target)
    with suppress(OSError):  # a bucket has no modes
        shutil.copystat(source, target)


def _put_back(copy: Path, real: Path) -> None:
    if real.is_symlink():  # which may lead to a later model by now
        real.unlink()
    real.parent.mkdir(parents=True, exist_ok=True)
    _copy(copy, real)  # into the same file, which the script may have open
    copy.unlink()
