"""Tables that describe images: metadata.jsonl and metadata.csv, as Hugging Face's imagefolder reads
them, and as spreadsheets write them.

    {"file_name": "1.jpg", "text": "a red shoe", "label": "shoe"}
"""

from __future__ import annotations

import csv
import json
import posixpath
from collections.abc import Iterable, Sequence
from io import StringIO
from typing import Any

from decent.errors import TaskError

FILES = ("metadata.jsonl", "metadata.csv")
NAME = "file_name"
NAMES = (NAME, "filename", "file", "image", "image_path", "path")
"""names of the column with the images' files"""
TEXTS = (
    *("text", "caption", "prompt", "captions", "description", "alt_text", "alt", "txt"),
    *("sentence", "sentences", "tags"),
)
"""names of the column with captions; the first that a table has counts"""
REMEDIES = {
    "metadata.csv": f"begin the table with the names of its columns, such as {NAME},text",
    "metadata.jsonl": f'write one line for each image, such as {{"{NAME}": "1.jpg", "text": "a"}}',
}


def read(path: str, text: str) -> dict[str, dict[str, Any]]:
    """Return the rows of a table by the path of their image. `text` is the content of `path`.

    Raises TaskError if there are no names of images.
    """
    here = posixpath.dirname(path)
    name = posixpath.basename(path)
    with TaskError.about(path, remedy=REMEDIES[name]):
        rows = _parse_csv(text) if name == "metadata.csv" else _parse_json_lines(text)
        rows = [{column_name(key): each for key, each in row.items()} for row in rows]
        return {
            posixpath.normpath(posixpath.join(here, _image_file_name(row))): row for row in rows
        }


def _image_file_name(row: dict[str, Any]) -> str:
    column = next((name for name in NAMES if name in row), None)
    if column is None:
        raise ValueError(f"there is no {NAME} in one of the rows")
    return str(row[column]).strip().replace("\\", "/")


def column_name(written: Any) -> str:
    """Return the name of a column in lower case, with underscores between its words."""
    return str(written).strip(' "').lower().replace(" ", "_").replace("-", "_")


def find_captions(columns: Iterable[str]) -> str | None:
    """Return the column whose name suggests that it holds captions, or None."""
    by_name = {column_name(each): each for each in columns}
    known = [name for name in TEXTS if name in by_name]
    known += [name for name in by_name if name.endswith(("_caption", "_text", "_prompt"))]
    known += [name for name in by_name if name.startswith(("caption_", "text_", "prompt_"))]
    return by_name[known[0]] if known else None


def _parse_json_lines(text: str) -> list[dict[str, Any]]:
    if text.lstrip().startswith("["):
        found: list[dict[str, Any]] = json.loads(text)
        return found
    return [json.loads(line) for line in text.split("\n") if line.strip()]


def _parse_csv(text: str) -> list[dict[str, Any]]:
    """Return the rows below the line with the names of the columns; lines above it are titles.

    Columns are separated by the sign that is most frequent in that line: some spreadsheets write
    semicolons.
    """
    lines = text.split("\n")
    for number, line in enumerate(lines):
        separator = max(",;\t", key=line.count)
        header = [*map(column_name, line.split(separator))]
        column = next((name for name in NAMES if name in header), None)
        if column is not None and (column == NAME or len(header) > 1):
            below = StringIO("\n".join(lines[number + 1 :]))
            reader = csv.DictReader(below, header, delimiter=separator, skipinitialspace=True)
            return [row for row in reader if row[column]]
    if text.strip():
        raise ValueError(f"there is no column {NAME}")
    return []


def cell_as_caption(value: Any) -> str:
    """Return a table cell as caption text. A list of captions becomes one line for each."""
    if isinstance(value, Sequence) and not isinstance(value, str):
        return "\n".join(" ".join(str(each).split()) for each in value)
    return str(value or "").strip()
