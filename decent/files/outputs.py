"""Check early that the output path (`-o`) is writable, and create the folder of a new run.

The checks create a file there and remove it again. Permissions alone tell too little: root has all
of them, and a file system may be read-only, have rules of its own (/proc), or limit the length of
names.
"""

import os
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory, mkstemp

from decent.errors import ConfigError, InputError
from decent.files.writing import folder_lock


def check_file(path: Path, *, replace: bool = False, option: str = "-o") -> None:
    """Raise ConfigError if no file can be written to `path`, or one exists that must be kept.

    `option` is the one with which the user has given the path.
    """
    another = f"give another file name with {option}"
    with explaining_write_errors(path, option):
        if path.is_dir():
            message = f"{option} {path} is a folder, and the output is a file"
            raise ConfigError(message, remedy=another)
        if _exists(path) and not replace:
            message = f"{option} {path}: this file exists already"
            raise ConfigError(message, remedy=f"remove it, or {another}")
        _try_creating_file(path.parent, f".{path.name}.")


def check_folder(path: Path, *, replace: bool = False) -> None:
    """Raise ConfigError if files cannot be written in the folder `path`, or it is not empty.

    The folder need not exist. With `replace`, it may have files in it.
    """
    remedy = "choose a new or an empty folder for -o"
    with explaining_write_errors(path):
        if _exists(path) and not path.is_dir():
            raise ConfigError(f"-o {path} is a file, and the output is a folder", remedy=remedy)
        if path.is_dir() and not replace and any(path.iterdir()):
            raise ConfigError(f"-o {path}: the folder is not empty", remedy=remedy)
        _try_creating_file(path, "")


@contextmanager
def explaining_write_errors(path: Path, option: str = "-o") -> Iterator[None]:
    """Turn an error of the operating system inside the block into a ConfigError about `path`."""
    try:
        yield
    except OSError as error:
        message = f"{option} {path} cannot be written: {error.strerror or error}"
        raise ConfigError(message, remedy=f"choose another place with {option}") from None


def check_run_folder(path: Path) -> None:
    """Raise ConfigError unless the existing folder `path` has room, and can hold a log."""
    with explaining_write_errors(path), TemporaryDirectory(dir=path) as scratch:
        probe = Path(scratch, "log")
        probe.write_bytes(b"one")
        with suppress(OSError), probe.open("a+b", buffering=0) as log:
            log.truncate(1)
            log.write(b"k")
            if probe.read_bytes() == b"ok":
                return
    remedy = "choose a disk, or mount the bucket with a cache (rclone: --vfs-cache-mode full)"
    raise ConfigError(f"-o {path}: files there cannot be extended and read at once", remedy=remedy)


def _exists(path: Path) -> bool:
    """Like `Path.exists`, but raise OSError if the system cannot tell, as for too long a name."""
    with suppress(FileNotFoundError, NotADirectoryError, ValueError):
        path.stat()
        return True
    return False


def _try_creating_file(folder: Path, prefix: str) -> None:
    """Create and remove a file with this `prefix` in `folder`, or in the nearest that exists."""
    if "\0" in f"{folder}{prefix}":
        raise OSError("the path contains a null character")
    home = next(each for each in (folder, *folder.absolute().parents) if _exists(each))
    with TemporaryDirectory(dir=home) as scratch:
        handle, name = mkstemp(dir=home if home == folder else scratch, prefix=prefix)
        os.close(handle)
        os.unlink(name)


@dataclass
class OutputFolder:
    """A folder for results; with `keep`, it holds work that must not be deleted."""

    path: Path
    keep: bool = False


def new_name(name: str) -> Path:
    """Return the default folder of a new run, runs/NAME-DATE-TIME."""
    return Path("runs") / f"{name}-{time.strftime('%Y%m%d-%H%M%S')}"


@contextmanager
def new_folder(given: Path | None, name: str, continues: bool = False) -> Iterator[OutputFolder]:
    """Create, lock and yield a run's output folder: `given`, or runs/<name>-<date>-<time>.

    A number is added if two runs start in one second. If the block raises InputError or
    KeyboardInterrupt before there is anything to keep, the folder is removed again, with the
    parents created for it. With `continues`, the folder belongs to a run that is resumed.
    """
    plain = new_name(name)
    for k in count(1):
        wanted = given or plain.with_name(plain.name + (f"-{k}" if k > 1 else ""))
        check_folder(wanted, replace=given is None or continues)
        made = [path for path in (wanted, *wanted.parents) if not path.exists()]
        with explaining_write_errors(wanted), suppress(FileExistsError):
            wanted.mkdir(parents=True, exist_ok=given is not None)
            break
    with folder_lock(wanted):
        if not continues:
            check_folder(wanted)  # no other process was faster: from here on, all files are ours
        folder = OutputFolder(wanted, keep=continues)
        try:
            yield folder
        except InputError, KeyboardInterrupt:
            if not folder.keep:
                for each in wanted.iterdir():
                    if each.is_dir():
                        shutil.rmtree(each)
                    else:
                        each.unlink()
                with suppress(OSError):  # another process has written files next to ours
                    for empty in made:
                        empty.rmdir()
            raise
