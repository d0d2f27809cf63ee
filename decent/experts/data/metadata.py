"""Tables that describe images: metadata.jsonl and metadata.csv, as Hugging Face's imagefolder reads
them, and as spreadsheets write them.

    {"file_name": "1.jpg", "text": "a red shoe", "label": "shoe"}
"""

from __future__ import annotations

import csv
import json
import posixpath
from collections.abc import Sequence
from io import StringIO
from typing import Any

from decent.errors import TaskError

FILES = ("metadata.jsonl", "metadata.csv")
NAME = "file_name"
TEXTS = ("text", "caption", "prompt")
"""names of the column with captions"""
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
        return {posixpath.normpath(posixpath.join(here, _name_in(row))): row for row in rows}


def _name_in(row: dict[str, Any]) -> str:
    if NAME not in row:
        raise ValueError(f"there is no {NAME}")
    return str(row[NAME]).strip().replace("\\", "/")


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
        header = [each.strip(' "').lower().replace(" ", "_") for each in line.split(separator)]
        if NAME in header:
            below = StringIO("\n".join(lines[number + 1 :]))
            reader = csv.DictReader(below, header, delimiter=separator, skipinitialspace=True)
            return [row for row in reader if row[NAME]]
    if text.strip():
        raise ValueError(f"there is no column {NAME}")
    return []


def caption(value: Any) -> str:
    """Return the caption in a value of a table; if it is a list of several, one in each line."""
    if isinstance(value, Sequence) and not isinstance(value, str):
        return "\n".join(" ".join(str(each).split()) for each in value)
    return str(value or "").strip()
