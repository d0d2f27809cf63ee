"""Tables that describe images: metadata.jsonl and metadata.csv, as Hugging Face's imagefolder reads
them, and as spreadsheets write them.

    {"file_name": "1.jpg", "text": "a red shoe", "label": "shoe"}
"""

import json
import posixpath
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from decent.errors import TaskError
from decent.inputs.tables.named import TOO_LONG, Table
from decent.inputs.tables.notes import BadLine, Notes
from decent.inputs.tables.rows import read_json_lines
from decent.inputs.tables.values import as_structure, column_name, is_blank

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
Row = dict[str, Any]


def read(path: str, text: str, notes: Notes | None = None) -> dict[str, Row]:
    """Return the rows of a table by the path of their image. `text` is the content of `path`.

    Adds to `notes` what is odd about it. Raises TaskError if it cannot be read as it was meant.
    """
    notes = notes or Notes()
    here = posixpath.dirname(path)
    name = posixpath.basename(path)
    parse = _parse_csv if name == "metadata.csv" else _parse_json_lines
    found: dict[str, Row] = {}
    with TaskError.about(path, remedy=REMEDIES[name]):
        try:
            for line, row in parse(text, notes):
                file = next((row[each] for each in NAMES if not is_blank(row.get(each))), None)
                if file is None:
                    notes.add(f"rows without a {NAME}, which were skipped", line)
                    continue
                file = str(file).strip().replace("\\", "/")
                image = posixpath.normpath(posixpath.join(here, file))
                found[image] = _merge(found[image], row, line, notes) if image in found else row
        except BadLine as error:
            raise TaskError(f"{path}: {error}", remedy=error.remedy) from None
    return found


def _merge(earlier: Row, row: Row, line: int, notes: Notes) -> Row:
    """Join two rows about one image: it has the captions of both, and they agree on its label."""
    labels = {cell_as_label(each.get("label")) for each in (earlier, row)} - {""}
    if len(labels) > 1:
        what = f"gives an image a second label: it has {' and '.join(sorted(labels))}"
        raise BadLine(line, what, "keep one row for each image")
    merged = earlier | {name: each for name, each in row.items() if not is_blank(each)}
    captions = [cell_as_caption(each.get(find_captions(each) or "")) for each in (earlier, row)]
    if all(captions) and captions[0] != captions[1]:
        notes.add("further rows for an image, whose captions were added to it", line)
        lines = "\n".join(captions).split("\n")
        merged[find_captions(merged) or ""] = "\n".join(dict.fromkeys(lines))
    return merged


def find_captions(columns: Iterable[str]) -> str | None:
    """Return the column whose name suggests that it holds captions, or None."""
    by_name = {column_name(each): each for each in columns}
    known = [name for name in TEXTS if name in by_name]
    known += [name for name in by_name if name.endswith(("_caption", "_text", "_prompt"))]
    known += [name for name in by_name if name.startswith(("caption_", "text_", "prompt_"))]
    return by_name[known[0]] if known else None


def _parse_json_lines(text: str, notes: Notes) -> Iterator[tuple[int, Row]]:
    """Yield each row with its line, or with 0 if the file is one list."""
    values: Iterable[tuple[int, Any]]
    if text.lstrip().startswith("["):
        values = ((0, value) for value in json.loads(text))
    else:
        values = read_json_lines(text.split("\n"), notes)
    for line, value in values:
        if not isinstance(value, dict):
            raise BadLine(line, "is not a JSON object", REMEDIES["metadata.jsonl"])
        row = {column_name(key): each for key, each in value.items()}
        if row.keys().isdisjoint(NAMES):
            raise BadLine(line, f"has no {NAME}", REMEDIES["metadata.jsonl"])
        yield line, row


def _parse_csv(text: str, notes: Notes) -> Iterator[tuple[int, Row]]:
    """Yield each row with its line."""
    if not text.strip():
        return
    table = Table(text.split("\n"), NAMES, notes, strip=True)
    if not any(name in table.columns for name in NAMES):
        raise ValueError(f"there is no column {NAME}")
    captions = find_captions(table.columns)
    table.takes_rest = captions == table.columns[-1]
    for line, cells, is_too_long in table:
        if is_too_long and captions:
            remedy = "put captions that have commas or semicolons in double quotes"
            raise BadLine(line, "has more cells than there are columns", remedy)
        if is_too_long:
            notes.add(TOO_LONG, line)
        row: Row = cells
        if captions and cells[captions].lstrip().startswith("["):
            several = as_structure(cells[captions])
            if isinstance(several, list) and all(isinstance(each, str | None) for each in several):
                row[captions] = several
        yield line, row


def cell_as_caption(value: Any) -> str:
    """Return a table cell as caption text. A list of captions becomes one line for each."""
    if isinstance(value, Sequence) and not isinstance(value, str):
        return "\n".join(" ".join(str(each).split()) for each in value if not is_blank(each))
    return "" if is_blank(value) else str(value).strip()


def cell_as_label(value: Any) -> str:
    """Return a table cell as the name of a class. pandas writes 3.0 for 3 in a column with gaps."""
    label = "" if is_blank(value) else str(value).strip()
    return label.removesuffix(".0") if re.fullmatch(r"-?\d+\.0", label) else label
