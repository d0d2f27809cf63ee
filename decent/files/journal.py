"""Write and read journals: append-only files with one JSON object per line.

An error such as a full disk does not stop the writer. It prints the cause once, and drops lines
until it can write again. Then a line says how many are missing:

    {"event": "gap", "lost": 17}

A journal with a limit is *rotated*: at `most` bytes it is renamed NAME.1.jsonl, which replaces an
older one, and the new file begins with the number of bytes written before it:

    {"event": "rotated", "before": 67108901}

The first line that is written after a journal was opened begins with the number of the `format`. It
applies to all lines up to the next one with a number, because an older journal may be continued.
`read` converts lines of any format to the present one.

When a journal is closed it gets a digest (see `digests`), which is removed when it is opened again.
"""

import json
import math
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from decent import compat
from decent.errors import DamagedFile
from decent.files import digests
from decent.files.writing import is_disk_full, warn_on_os_error
from decent.system.files import BINARY, NO_LINKS, replace

PENDING = 1 << 16
"""bytes that are buffered before they are written"""
CLOSED = -1
"""instead of a file descriptor, while no file is open"""
NUMBERED = b'{"%s"' % compat.KEY.encode()
"""how a line with the number of its format begins"""


class Journal:
    """Appends lines to the file at `path`, or discards them if `path` is None.

    Of an existing journal, the first `keep` bytes are kept, counted over all its files. Above
    `most` bytes it is rotated. Symbolic links are not followed.
    """

    def __init__(self, path: Path | None, keep: int = 0, most: float = math.inf) -> None:
        import msgspec  # late, because `--help` does not need it

        self._encode = msgspec.json.Encoder(enc_hook=lambda each: each.tolist()).encode  # numpy's
        self._path = path or Path()
        self._most = most
        self._fd = CLOSED
        self._lines = bytearray()
        self._lost = 0  # lines that could not be written
        self._before = 0  # bytes in files that were rotated away
        self._size = 0
        if path is not None:
            path.parent.mkdir(parents=True, exist_ok=True)
            digests.digest_path(path).unlink(missing_ok=True)
            self._open()
        if self._fd != CLOSED:
            self._before = _rotation_offset(os.read(self._fd, 200))
            self._truncate(min(max(0, keep - self._before), self._size))

    def _open(self) -> None:
        flags = os.O_RDWR | os.O_CREAT | os.O_APPEND | NO_LINKS | BINARY
        try:
            self._fd = os.open(self._path, flags, 0o666)
            self._size = os.fstat(self._fd).st_size
        except OSError as error:
            self._fd = CLOSED
            if not is_disk_full(error):
                raise
        self._numbered = False

    def length(self) -> int:
        """Return the number of bytes written so far, in all files of the journal."""
        self.flush()
        return self._before + self._size

    def __call__(self, event: Any) -> None:
        """Write an event, a dictionary or a struct."""
        if self._fd != CLOSED:
            line = self._encode(event) + b"\n"
            self._lines.extend(line)
            if len(self._lines) > PENDING:
                self.flush()

    def flush(self) -> None:
        """Write the buffered lines to the file."""
        if self._fd == CLOSED or not self._lines:
            return
        lines = self._lines
        self._lines = bytearray()
        data = bytes(lines)
        if self._lost:
            data = self._encode({"event": "gap", "lost": self._lost}) + b"\n" + data
        if not self._numbered:
            data = _with_format_number(data)
        try:
            self._write(data)
            self._lost = 0
            self._numbered = True
        except OSError as error:
            if not self._lost:
                until = "there is room" if is_disk_full(error) else "it can be written again"
                message = f"{self._path}: {error.strerror}; lines are dropped until {until}"
                print(message, flush=True)
            self._lost += lines.count(b"\n")
            return
        if self._size > self._most:
            self._rotate()

    def _write(self, data: bytes) -> None:
        """Write all of `data`, or nothing."""
        rest = memoryview(data)
        try:
            while rest:
                rest = rest[os.write(self._fd, rest) :]
        except OSError:
            self._truncate(self._size)
            raise
        self._size += len(data)

    def _truncate(self, size: int) -> None:
        os.ftruncate(self._fd, size)
        self._size = size

    def _rotate(self) -> None:
        os.close(self._fd)
        try:
            replace(self._path, self._path.with_suffix(f".1{self._path.suffix}"))
        except PermissionError:  # on Windows, a reader has it open: try again later
            self._open()
            return
        self._before += self._size
        self._open()
        self({"event": "rotated", "before": self._before})
        self.flush()

    def reopen(self) -> None:
        """Open the file again after `close`, to add lines."""
        if self._fd == CLOSED and self._path != Path():
            digests.digest_path(self._path).unlink(missing_ok=True)
            self._open()

    def close(self) -> None:
        """Write the buffered lines, and close the file."""
        if self._fd != CLOSED:
            self.flush()
            os.close(self._fd)
            self._fd = CLOSED
            with warn_on_os_error(f"write the digest of {self._path}"):
                digests.write_digest(self._path)


def _with_format_number(data: bytes) -> bytes:
    if not data.startswith(b'{"'):
        return data
    return b'{"%s":%d,%s' % (compat.KEY.encode(), compat.FORMAT, data[1:])


def _rotation_offset(beginning: bytes) -> int:
    """Return a rotated journal's byte offset, which its first line records; otherwise 0."""
    try:
        first = json.loads(beginning.partition(b"\n")[0])
    except ValueError:
        return 0
    if isinstance(first, dict) and first.get("event") == "rotated":
        return int(first["before"])
    return 0


def read(
    path: Path,
    kind: str,
    shape: Any = Any,
    max_bytes: float = math.inf,
    hook: Callable[[Any, Any], Any] | None = None,
) -> Iterator[Any]:
    """Yield the lines of a JSONL journal, upgraded to the current format and decoded as `shape`.

    `kind` is a module of `decent.compat`, `hook` msgspec's `dec_hook`. Only the last `max_bytes`
    are read. An incomplete last line is left out: a process may be writing it, or has died
    doing so. A missing file has no lines. Raises NewerFormat for lines of a newer decent,
    DamagedFile for invalid ones.
    """
    import msgspec

    if not path.exists():
        return
    decode = msgspec.json.Decoder(shape, dec_hook=hook).decode
    with DamagedFile.about(path, "a journal that can be read"), path.open("rb") as file:
        upgrades = compat.upgrade_steps(kind, 1)
        skipped = path.stat().st_size - max_bytes
        if skipped > 0:
            first = file.readline()
            if first.startswith(NUMBERED):
                upgrades = compat.upgrade_steps(kind, _split_format_number(first, path)[0])
            file.seek(int(skipped))
            file.readline()
        for count, line in enumerate(file, 1):
            if not line.endswith(b"\n"):
                return
            try:
                if line.startswith(NUMBERED):
                    number, line = _split_format_number(line, path)
                    upgrades = compat.upgrade_steps(kind, number)
                if upgrades:
                    data = msgspec.json.decode(line)
                    for upgrade in upgrades:
                        data = upgrade(data)
                    line = msgspec.json.encode(data)  # to decode that is faster than to convert
                found = decode(line)
            except (ArithmeticError, LookupError, RecursionError, TypeError, ValueError) as error:
                where = str(path) if skipped > 0 else f"{path}, line {count}"
                raise DamagedFile(f"{where}: {error}", f"a line of {path.name}") from error
            yield found


def _split_format_number(line: bytes, path: Path) -> tuple[int, bytes]:
    beginning, comma, rest = line.partition(b",")
    alone = beginning + b"}" if comma else line
    number = compat.check_format_number(json.loads(alone)[compat.KEY], path)
    return number, b"{" + (rest if comma else b"}")
