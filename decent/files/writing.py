"""Files that are written completely or not at all, and locks on the folders of runs."""

import errno
import json
import os
import re
import secrets
import stat
import sys
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO

from decent import compat
from decent.errors import ConfigError, DamagedFile
from decent.files.reminders import reminding
from decent.system.files import flush_to_disk, replace
from decent.system.locks import PathLock

TEMPORARY = re.compile(r"\..+\.[0-9a-f]{8}", re.DOTALL)
"""the names of files while they are being written"""
DISK_FULL = "the disk is full, so logs and checkpoints will be missing until there is room"


def write_atomic(path: Path, data: bytes) -> None:
    """Write `data` to `path`; a reader sees the old file or the new one, never a part."""
    with replacing_atomically(path) as temporary:
        temporary.write_bytes(data)


def write_secret(path: Path, data: bytes) -> None:
    """Write `data` to `path`, which only this user can read."""
    with replacing_atomically(path, mode=0o600) as temporary:
        temporary.write_bytes(data)


@contextmanager
def replacing_durably(path: Path) -> Iterator[BinaryIO]:
    """Open a file that replaces `path` once it is complete and on the disk."""
    with replacing_atomically(path, durable=True) as temporary, temporary.open("wb") as file:
        yield file


@contextmanager
def replacing_atomically(path: Path, durable: bool = False, mode: int = 0o666) -> Iterator[Path]:
    """Yield a temporary file next to `path` that replaces it, unless the block raises.

    With `durable`, it replaces `path` only once it is on the disk. The umask reduces its `mode`.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f".{path.name[:40]}.{secrets.token_hex(4)}")
    os.close(os.open(temporary, os.O_CREAT | os.O_EXCL | os.O_WRONLY, mode))
    mode = stat.S_IMODE(temporary.stat().st_mode)
    try:
        yield temporary
        with suppress(OSError):  # a bucket has no modes
            temporary.chmod(mode)  # the block may have created the file again
        if durable:
            flush_to_disk(temporary)
        replace(temporary, path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
    if durable:
        flush_to_disk(path.parent)


def is_disk_full(error: OSError) -> bool:
    """Return whether `error` means that the disk is full or the user's quota is exceeded."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT)


_reported: set[tuple[str, int | None]] = set()
"""the actions and error numbers of which this process has warned"""


@contextmanager
def warn_on_os_error(action: str) -> Iterator[None]:
    """Continue after an OSError in a block that training does not need, or that is repeated.

    Each cause is printed once, as "cannot `action`". A full disk is printed once for all actions.
    """
    try:
        yield
    except OSError as error:
        cause = ("" if is_disk_full(error) else action, error.errno)
        if cause not in _reported:
            _reported.add(cause)
            text = DISK_FULL if is_disk_full(error) else f"cannot {action}: {error}"
            print(f"decent: warning: {text}", file=sys.stderr, flush=True)


def remove_incomplete_files(folder: Path) -> None:
    """Remove the incomplete files that killed processes have left in `folder`."""
    for path in folder.rglob(".*"):
        if TEMPORARY.fullmatch(path.name) and path.is_file():
            path.unlink(missing_ok=True)


_held: dict[tuple[int, int], int] = {}
"""how often this process has locked each folder"""


@contextmanager
def folder_lock(folder: Path, wait: bool = False) -> Iterator[None]:
    """Lock `folder` against other processes for the time of the block. Locks may be nested.

    If another process holds the lock, wait for it, or raise ConfigError without `wait`.
    """
    found = folder.stat()
    key = found.st_dev, found.st_ino
    with closing(PathLock(folder)) as lock:
        if not _held.get(key) and not lock.acquire(wait=False):
            if not wait:
                raise ConfigError(f"{folder}: this run is still running", remedy="stop it first")
            text = (
                f"waiting for another process of decent that writes to {folder}. If this does not "
                "end, check that none is suspended, or stop with Ctrl-C"
            )
            with reminding(lambda: text):
                lock.acquire(wait=True)
        _held[key] = _held.get(key, 0) + 1
        try:
            yield
        finally:
            _held[key] -= 1


def is_locked(folder: Path) -> bool:
    """Return whether another process has locked `folder`."""
    try:
        with folder_lock(folder):
            return False
    except ConfigError:
        return True


def write_json(path: Path, value: Any) -> None:
    """Write `value` as indented JSON, atomically."""
    write_atomic(path, (json.dumps(value, indent=2, default=float) + "\n").encode())


def read_json(path: Path, kind: Any = Any) -> Any:
    """Return the content of a JSON file as the type `kind`.

    Raises DamagedFile if it is not JSON of that type, OSError if the file cannot be read.
    """
    import msgspec  # late, because `--help` does not need it

    data = path.read_bytes()
    with DamagedFile.about(path, "JSON, as decent has written it"):
        return msgspec.convert(json.loads(data), kind)


def write_stored(path: Path, value: Mapping[str, Any]) -> None:
    """Write `value` as JSON with the current format version, atomically."""
    write_json(path, compat.add_format_number(value))


def read_stored(path: Path, kind: str, shape: Any = Any) -> Any:
    """Read a JSON file, upgrade it to the current format, and convert it to the type `shape`.

    `kind` names the module of `decent.compat` that upgrades it.

    Raises NewerFormat for a file of a newer decent, DamagedFile for anything else that does not
    fit, OSError for a file that cannot be read.
    """
    import msgspec  # late, because `--help` does not need it

    data = path.read_bytes()
    with DamagedFile.about(path, "JSON, as decent has written it"):
        return msgspec.convert(compat.upgrade_data(kind, json.loads(data), path), shape)
