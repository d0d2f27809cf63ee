"""The two ends of a copy between machines that resumes, and is verified.

The receiver says what it has of a file, the sender goes on after that if it is the same there, and
the file appears under its name once its digest is right. The callers carry the bytes.
"""

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import BinaryIO

from decent.errors import RuntimeFault
from decent.files.digests import READ_BYTES, compute_digest, digest_of
from decent.system.files import replace


def read_buffers(file: BinaryIO, count: int) -> Iterator[bytes]:
    """Yield the next `count` bytes of a file. Raises OSError if it is shorter."""
    while count:
        buffer = file.read(min(count, READ_BYTES))
        if not buffer:
            raise OSError(f"{file.name} was truncated while it was being read")
        count -= len(buffer)
        yield buffer


def digest_of_first(file: BinaryIO, count: int) -> bytes:
    """Return the digest of the first `count` bytes of a file."""
    file.seek(0)
    return digest_of(read_buffers(file, count))


def known_part(beginning: Path | None, size: int) -> tuple[int, bytes]:
    """Return the length and the digest of what the receiver has of a file with this `size`."""
    if beginning is None or not beginning.is_file():
        return 0, b""
    known = min(size, beginning.stat().st_size)
    with beginning.open("rb") as file:
        return known, digest_of_first(file, known)


def write_at(incomplete: Path, start: int, buffers: Iterable[bytes | memoryview]) -> None:
    """Replace what an `incomplete` file has from `start` on."""
    incomplete.parent.mkdir(parents=True, exist_ok=True)
    with incomplete.open("ab") as file:
        file.truncate(start)
        file.writelines(buffers)


def complete(incomplete: Path, digest: bytes, path: Path) -> None:
    """Move a file that has arrived to its `path`. Raises RuntimeFault if it lacks its `digest`."""
    if compute_digest(incomplete) != digest.hex():
        incomplete.unlink()
        raise RuntimeFault(f"{path.name!r} has arrived damaged. Repeat this command")
    path.parent.mkdir(parents=True, exist_ok=True)
    replace(incomplete, path)
