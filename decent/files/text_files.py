"""Reads text that people have written or saved: configurations, topologies, lists of hosts, keys,
captions, training texts.

Programs save text in different encodings. A byte-order mark, UTF-8 and UTF-16 are recognised. Older
code pages, such as Windows-1252 or GBK, leave no mark, so they are guessed; the guess is reported,
because it may be wrong. The text that is returned has "\\n" at the end of each line.
"""

from __future__ import annotations

import codecs
import io
import re
import unicodedata
import warnings
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import BinaryIO, NamedTuple, TextIO

from decent.errors import InputWarning
from decent.files import limits

Opener = Callable[[], AbstractContextManager[BinaryIO]]
MARKS = {
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF32_LE: "utf-32",  # before UTF-16, whose mark it begins with
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
WESTERN = "cp1252"
OTHER_SCRIPTS = [
    *("cp1250", "cp1251", "cp1253", "cp1255", "cp1256", "koi8_r"),
    *("gb18030", "big5", "cp932", "euc_jp", "cp949"),
]
"""code pages that are common enough to be guessed"""
FOREIGN_WORD = re.compile(rb"[A-Za-z]*[\x80-\xff][A-Za-z\x80-\xff]*")
SAMPLE = 1 << 16
"""bytes from which an encoding is guessed"""


class Encoding(NamedTuple):
    """A text's encoding as a Python codec name, and whether it had to be guessed."""

    name: str
    guessed: bool = False


def find_files(root: Path, pattern: str = "*") -> list[Path]:
    """Return the file `root`, or the files in this folder and its subfolders that are not hidden,
    sorted by their paths."""
    if root.is_file():
        return [root]
    return [
        path
        for path in sorted(root.rglob(pattern))
        if path.is_file() and not any(part.startswith(".") for part in path.relative_to(root).parts)
    ]


def read(path: Path, max_bytes: int | None = None) -> str:
    """Return the text in a file. Warns if its encoding had to be guessed.

    Raises `limits.OverLimit` if the file has more than `max_bytes`.
    """
    data = path.read_bytes() if max_bytes is None else limits.read_bytes(path, max_bytes)
    encoding = encoding_of(data)
    if encoding.guessed:
        warnings.warn(f"{path}: {describe_encoding(encoding)}", InputWarning, stacklevel=2)
    return decode(data, encoding)


@contextmanager
def open_text(opener: Opener, name: str) -> Iterator[TextIO]:
    """Open a large text file as a stream, and detect its encoding.

    `opener` opens it in binary mode. `name` is for the warning if the encoding is guessed.
    """
    with opener() as file:
        encoding = _encoding_of_file(file)
    if encoding.guessed:
        warnings.warn(f"{name}: {describe_encoding(encoding)}", InputWarning, stacklevel=2)
    with opener() as file:
        yield io.TextIOWrapper(file, encoding.name, errors="replace")


def _encoding_of_file(file: BinaryIO) -> Encoding:
    """Detect a file's encoding, reading until a block is not valid UTF-8."""
    part = file.read(SAMPLE)
    if len(part) < SAMPLE or _detect_utf_16(part) or any(map(part.startswith, MARKS)):
        return encoding_of(part)
    decoder = codecs.getincrementaldecoder("utf-8")()
    while part:
        try:
            decoder.decode(part)
        except UnicodeDecodeError:
            return Encoding(_guess_code_page(part + file.read(SAMPLE)), guessed=True)
        part = file.read(SAMPLE)
    return Encoding("utf-8")


def decode(data: bytes, encoding: Encoding | None = None) -> str:
    """Return the text in `data`, by default in the encoding that it seems to have.

    Bytes that are invalid in this encoding become "\N{REPLACEMENT CHARACTER}".
    """
    name = (encoding or encoding_of(data)).name
    return data.decode(name, errors="replace").replace("\r\n", "\n").replace("\r", "\n")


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


def encoding_of(data: bytes) -> Encoding:
    """Return the encoding that `data` seems to have."""
    for mark, name in MARKS.items():
        if data.startswith(mark):
            return Encoding(name)
    unmarked = _detect_utf_16(data)
    if unmarked:
        return Encoding(unmarked)
    try:
        data.decode()
    except UnicodeDecodeError:
        return Encoding(_guess_code_page(data), guessed=True)
    return Encoding("utf-8")


def is_text(data: bytes) -> bool:
    """Guess whether `data` is text: it has no null bytes, or looks like UTF-16 or UTF-32."""
    sample = data[:SAMPLE]
    wide = any(sample.startswith(mark) for mark, name in MARKS.items() if name != "utf-8-sig")
    return b"\0" not in sample or wide or bool(_detect_utf_16(data))


def common_encoding(texts: Sequence[bytes]) -> Encoding | None:
    """Guess one code page for all `texts` whose encoding is unclear; None if there are none.

    Texts of one folder are usually saved by one program, and a guess needs more than a few words.
    """
    unclear = [text for text in texts if encoding_of(text).guessed]
    if not unclear:
        return None
    return Encoding(_guess_code_page(b"\n".join(unclear)), guessed=True)


def describe_encoding(encoding: Encoding) -> str:
    """Return the warning that a text's encoding was guessed."""
    return (
        f"this text is not in UTF-8, and was read as {encoding.name}. If letters are wrong, save "
        "it as UTF-8"
    )


def _detect_utf_16(data: bytes) -> str:
    """Detect UTF-16 without a byte-order mark by its zero bytes; return the codec's name or ""."""
    sample = data[:SAMPLE]
    pairs = len(sample) // 2
    if not pairs or len(data) % 2:
        return ""
    for name, zeros, others in (("utf-16-le", 1, 0), ("utf-16-be", 0, 1)):
        high = sample[zeros::2].count(0)
        low = sample[others::2].count(0)
        if high > 0.4 * pairs and not low:
            return name
    return ""


def _guess_code_page(data: bytes) -> str:
    """Guess the code page of `data`, which are not valid UTF-8.

    A few damaged bytes in UTF-8 stay what they are. Otherwise only words with letters that are not
    ASCII are looked at. If most of their letters are ASCII, the text is taken for Western European,
    by far the most common: accents are too little evidence for a better guess. Statistics tell the
    other scripts apart.
    """
    import charset_normalizer  # late, because nearly all texts are UTF-8

    sample = data[:SAMPLE]
    text = sample.decode(errors="replace")
    damaged = text.count("\N{REPLACEMENT CHARACTER}")
    if sum(letter > "\x7f" for letter in text) > 2 * damaged:
        return "utf-8"
    words = FOREIGN_WORD.findall(sample)
    foreign = sum(byte >= 0x80 for word in words for byte in word)
    if foreign < 0.6 * sum(map(len, words)):
        return WESTERN
    best = charset_normalizer.from_bytes(sample, cp_isolation=OTHER_SCRIPTS).best()
    return best.encoding if best else WESTERN


def make_printable(text: str) -> str:
    """Return a line of text with escapes for characters that control a terminal or hide text."""
    if text.isprintable():
        return text
    return "".join(
        each if each.isprintable() or each == "\t" else each.encode("unicode_escape").decode()
        for each in text
    )
