"""Reads text that people have written or saved: configurations, topologies, lists of hosts, keys,
captions, training texts.

Text is UTF-8, with or without a byte-order mark, and its file may be compressed. The text that is
returned has "\\n" at the end of each line.
"""

import codecs
import io
import re
import unicodedata
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path, PurePath
from typing import BinaryIO, TextIO

from decent.errors import ConfigError
from decent.files import limits

Opener = Callable[[], AbstractContextManager[BinaryIO]]
COMPRESSIONS = {".gz": "gzip", ".bz2": "bz2", ".xz": "xz", ".zst": "zstd", ".zstd": "zstd"}
UNDECODED = re.compile("[\udc80-\udcff]")
"""what Python's "surrogateescape" makes of an invalid byte"""
SAMPLE = 1 << 16
"""bytes at the start of a file that are enough for `is_text`"""
FOR_TRAINING = {"train", "training"}
FOR_TEST = {"test", "testing", "val", "valid", "validation", "dev", "eval", "evaluation"}
"""names of the splits of a data set, in those of its files and folders"""


class NotUtf8(ConfigError):
    """A text is in another encoding, or damaged."""


def _not_utf_8(name: object, line: int) -> NotUtf8:
    where = f"{name}: line {line}" if name else f"line {line}"
    return NotUtf8(f"{where} is not UTF-8 text", remedy="save the file as UTF-8")


def find_files(root: Path, pattern: str = "*") -> list[Path]:
    """Return the file `root`, or all files below that folder that are not hidden, sorted."""
    if root.is_file():
        return [root]
    return [
        path
        for path in sorted(root.rglob(pattern))
        if path.is_file() and not any(part.startswith(".") for part in path.relative_to(root).parts)
    ]


def uncompressed_name(path: PurePath) -> PurePath:
    """Return a path without the suffix of its compression: a.csv for a.csv.gz."""
    return path.with_suffix("") if path.suffix.lower() in COMPRESSIONS else path


@contextmanager
def open_bytes(path: Path) -> Iterator[BinaryIO]:
    """Open a file for reading, and decompress it if its suffix is one of `COMPRESSIONS`."""
    compression = COMPRESSIONS.get(path.suffix.lower())
    with path.open("rb") as file:
        if compression is None:
            yield file
            return
        from fsspec.compression import compr

        if compression not in compr:
            raise ConfigError(f"{path} cannot be unpacked", remedy="run `pip install zstandard`")
        with compr[compression](file, mode="rb") as unpacked:
            yield unpacked


def read_bytes(path: Path, max_bytes: int | None = None) -> bytes:
    """Return a file's content, decompressed. Raises `limits.OverLimit` beyond `max_bytes`."""
    with open_bytes(path) as file:
        if max_bytes is None:
            return file.read()
        data = file.read(max_bytes + 1)
    limits.check_size(len(data), max_bytes)
    return data


def read(path: Path, max_bytes: int | None = None) -> str:
    """Return the text in a file. Raises NotUtf8, or `limits.OverLimit` beyond `max_bytes`."""
    return decode(read_bytes(path, max_bytes), path)


def decode(data: bytes, name: object = "") -> str:
    """Return the text in `data`, which are the content of the file `name`. Raises NotUtf8."""
    with open_text(lambda: io.BytesIO(data), name) as text:
        return text.read()


@contextmanager
def open_text(opener: Opener, name: object) -> Iterator[TextIO]:
    """Open a file as a stream of text. `opener` opens it in binary mode. Raises NotUtf8."""
    with opener() as file:
        if b"\0" in file.read(2):  # UTF-16 without a byte-order mark may be valid as UTF-8
            raise _not_utf_8(name, 1)
    try:
        with opener() as file:
            yield io.TextIOWrapper(file, "utf-8-sig")
    except UnicodeDecodeError:
        with opener() as file:
            lines = enumerate(io.TextIOWrapper(file, "utf-8", "surrogateescape"), 1)
            line = next((number for number, text in lines if UNDECODED.search(text)), 1)
        raise _not_utf_8(name, line) from None


def is_text(data: bytes) -> bool:
    """Return whether a file is meant as text. UTF-16 is, so that it is refused and not skipped."""
    return b"\0" not in data[:SAMPLE] or data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))


def searchable(data: bytes) -> str:
    """Return a text that has the ASCII words of a file in any encoding, to search for secrets."""
    text = data.replace(b"\0", b"").decode("utf-8-sig", "ignore")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def normalise_text(text: str) -> str:
    """Return `text` with composed letters (Unicode's form NFC) and plain spaces, so that words that
    look equal are equal.

    Some keyboards, and the file system of macOS, write "é" as two characters; word processors write
    spaces at which no line may end.
    """
    return unicodedata.normalize("NFC", text.replace("\N{NO-BREAK SPACE}", " "))


def find_name(typed: str, names: Collection[str], any_case: bool = False) -> str:
    """Find `typed` in `names`, ignoring Unicode normalisation; default to `typed` itself."""

    def normalised_name(name: str) -> str:
        return normalise_text(name.casefold() if any_case else name)

    alike = [name for name in names if normalised_name(name) == normalised_name(typed)]
    return alike[0] if len(alike) == 1 else typed


def make_printable(text: str) -> str:
    """Return a line of text with escapes for characters that control a terminal or hide text."""
    if text.isprintable():
        return text
    return "".join(
        each if each.isprintable() or each == "\t" else each.encode("unicode_escape").decode()
        for each in text
    )
