"""Texts of four people, and others to train their common base on, all from installed packages."""

import importlib.util
import random
import sysconfig
from collections.abc import Iterable, Iterator
from pathlib import Path
from pydoc_data.topics import topics

LIBRARY = Path(sysconfig.get_paths()["stdlib"])
PIECE = 1500
"""characters"""


def base_texts(characters: int) -> list[str]:
    """Return sources of Python's standard library."""
    files = sorted(path for path in LIBRARY.glob("*/*.py") if "site-packages" not in path.parts)
    return [*_some(_read(files), characters)]


def write_texts(folder: Path, characters: int) -> None:
    """Write a subfolder for each person, with about as many characters."""
    spec = importlib.util.find_spec("torch")
    assert spec is not None
    assert spec.origin is not None
    torch = Path(spec.origin).parent
    people: dict[str, Iterable[str]] = {
        "manual": topics.values(),
        "headers": _read(sorted((torch / "include/ATen").glob("*/*.h"))),
        "licences": sorted({*_read(torch.parent.glob("*.dist-info/**/LICENSE*"))}),
        "build": _read(sorted((torch / "share").rglob("*.cmake"))),
    }
    for name, texts in people.items():
        pieces = [piece for text in _some(texts, characters) for piece in _cut(text)]
        for number, piece in enumerate(pieces):
            path = folder / name / f"{number}.txt"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(piece)


def _read(paths: Iterable[Path]) -> Iterator[str]:
    return (path.read_text(errors="replace") for path in paths if path.is_file())


def _cut(text: str) -> Iterator[str]:
    """Yield pieces of about PIECE characters, so that an equal share of each person's texts is held
    out."""
    lines: list[str] = []
    for line in text.splitlines(keepends=True):
        lines.append(line)
        if sum(map(len, lines)) >= PIECE:
            yield "".join(lines)
            lines.clear()
    if lines:
        yield "".join(lines)


def _some(texts: Iterable[str], characters: int) -> Iterator[str]:
    """Yield texts in random order, until they have so many characters."""
    shuffled = [text for text in texts if text.strip()]
    random.Random(0).shuffle(shuffled)
    total = 0
    for text in shuffled:
        if total >= characters:
            return
        yield text[: characters - total]
        total += len(text)
