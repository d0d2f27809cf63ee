"""Digests next to files, which tell whether a file is still as it was written.

    NAME.xxh3      one line, `<xxh3-128 in hexadecimal>  NAME`, as `xxh128sum --check` reads it

The digest is removed before a file is replaced, and written once the new file is complete. So a
digest never belongs to another version of the file, even if the process is killed in between. It
detects changes by disks, copies and people. It is not a signature; see `trust` for that.
"""

import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import BinaryIO

import xxhash

from decent.errors import DamagedFile
from decent.files.writing import is_disk_full, write_atomic
from decent.system.files import flush_to_disk, replace

SUFFIX = ".xxh3"
READ_BYTES = 1 << 20
"""bytes read at once"""
REMEDY = "copy the file again; if you changed it yourself, delete its digest, {}"


def compute_digest(path: Path) -> str:
    """Return the xxh3-128 of a file's content in hexadecimal. Raises OSError."""
    with path.open("rb") as file:
        return digest_of(iter(partial(file.read, READ_BYTES), b"")).hex()


def digest_of(buffers: Iterable[bytes | memoryview]) -> bytes:
    """Return the xxh3-128 of the concatenated `buffers`."""
    state = xxhash.xxh3_128()
    for buffer in buffers:
        state.update(buffer)
    return state.digest()


def digest_path(path: Path) -> Path:
    """Return the path of the file that holds the digest of `path`."""
    return path.with_name(path.name + SUFFIX)


def write_digest(path: Path) -> None:
    """Hash the file at `path`, and store the checksum in a file next to it."""
    write_atomic(digest_path(path), f"{compute_digest(path)}  {path.name}\n".encode())


@contextmanager
def updating_digest(path: Path) -> Iterator[None]:
    """Update the checksum file of `path` after the `with` block has written `path`.

    On a full disk the file remains without a digest, but is complete.
    """
    digest_path(path).unlink(missing_ok=True)
    yield
    try:
        write_digest(path)
    except OSError as error:
        if not is_disk_full(error):
            raise


@contextmanager
def writing_in_place(path: Path) -> Iterator[BinaryIO]:
    """Open a new file at `path` for readers that ignore it until it has a digest.

    This avoids renaming a large file, which a mounted bucket does by copying it.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    remove_with_digest(path)
    try:
        with path.open("xb") as file:
            yield file
        flush_to_disk(path)
        write_digest(path)
    except BaseException:
        remove_with_digest(path)
        raise
    flush_to_disk(digest_path(path))
    flush_to_disk(path.parent)


def remove_with_digest(path: Path) -> None:
    """Delete a file and its digest, if they exist."""
    digest_path(path).unlink(missing_ok=True)
    path.unlink(missing_ok=True)


def move_with_digest(path: Path, folder: Path) -> None:
    """Move a file and its digest to `folder`, if they exist."""
    folder.mkdir(parents=True, exist_ok=True)
    for each in (path, digest_path(path)):
        if each.exists():
            replace(each, folder / each.name)


def read_digest(path: Path) -> str | None:
    """Return the recorded digest of `path`, or None. Raises DamagedFile if it cannot be read."""
    file = digest_path(path)
    with DamagedFile.about(file):
        if not file.exists():
            return None
        found = re.fullmatch(rb"([0-9a-f]{32})  (.+)\n", file.read_bytes())
    if found is None or found[2] != path.name.encode():
        raise DamagedFile(f"{file} is not the digest of {path.name}", remedy=REMEDY.format(file))
    return found[1].decode()


def check_digest(path: Path) -> bool:
    """Verify a file against its stored digest; return False if it has none or cannot be read.

    Raises DamagedFile if the two do not match. A missing file is no error here: its reader will
    notice.
    """
    expected = read_digest(path)
    try:
        found = compute_digest(path) if expected else None
    except OSError:
        return False
    if found != expected:
        raise DamagedFile(
            f"{path} was changed after it was written: its digest is {found}, not {expected}",
            remedy=REMEDY.format(digest_path(path)),
        )
    return expected is not None
