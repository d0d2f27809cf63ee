"""Read rows, dictionaries from column to value, from the files of a data set.

.jsonl .ndjson    a row on each line
.json             a list of rows, a table that contains one, or the same as .jsonl
.csv .tsv         the first line names the columns
.parquet          needs pyarrow
other text        one row, whose only column is `text`
"""

from __future__ import annotations

import csv
import io
import json
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from decent.errors import TaskError
from decent.extras import import_extra
from decent.files import text_files

Row = dict[str, Any]
Problems = Counter[str]
"""what cannot be used, such as "lines that are not JSON", and how often"""
SHOWN = 5
"""the most problems that a message lists"""
DELIMITERS = ",;\t"
LONGEST_CELL = 1 << 30
"""characters; the csv module allows only 131,072 by default"""


def describe_problems(problems: Problems) -> str:
    """Return the most frequent problems with their numbers, such as "empty texts (3)"."""
    return ", ".join(f"{what} ({count})" for what, count in problems.most_common(SHOWN))


def find_files(root: Path) -> list[Path]:
    """Return the file `root`, or the files in this folder and its subfolders that are not hidden.

    Raises TaskError if there are none.
    """
    if not root.exists():
        raise TaskError(f"there is no file or folder {root}", remedy="check task.data")
    found = text_files.find_files(root)
    if not found:
        raise TaskError(f"the folder {root} has no files", remedy="check task.data")
    return found


def read_rows(path: Path, problems: Problems) -> Iterator[Row]:
    """Yield the rows of a file, and count in `problems` what is not a row."""
    reader = READERS.get(path.suffix.lower())
    if reader is not None:
        yield from reader(path, problems)
    elif text_files.is_text(path.read_bytes()):
        yield {"text": text_files.read(path)}
    else:
        problems[f"files that are not text ({path.suffix or path.name})"] += 1


def _read_lines(path: Path, problems: Problems) -> Iterator[Row]:
    yield from _parse_lines(text_files.read(path), problems)


def _parse_lines(text: str, problems: Problems) -> Iterator[Row]:
    for line in text.split("\n"):  # splitlines() would also split at characters inside of texts
        if line.strip():
            try:
                values = [json.loads(line)]
            except ValueError:
                problems["lines that are not JSON"] += 1
                continue
            yield from _check_rows(values, problems)


def _read_json(path: Path, problems: Problems) -> Iterator[Row]:
    text = text_files.read(path)
    try:
        content = json.loads(text)
    except ValueError:
        yield from _parse_lines(text, problems)
        return
    if isinstance(content, dict):
        lists = [each for each in content.values() if isinstance(each, list)]
        is_table = len(lists) == 1 and all(isinstance(each, dict) for each in lists[0])
        is_row = "messages" in content or "conversations" in content
        content = lists[0] if is_table and not is_row else [content]
    yield from _check_rows(content if isinstance(content, list) else [content], problems)


def _check_rows(values: Iterable[Any], problems: Problems) -> Iterator[Row]:
    for value in values:
        if isinstance(value, dict):
            yield value
        elif isinstance(value, str):
            yield {"text": value}
        else:
            problems["values that are neither tables nor text"] += 1


def _read_csv(path: Path, problems: Problems) -> Iterator[Row]:
    text = text_files.read(path)
    first_line = text.partition("\n")[0]
    delimiter = max(DELIMITERS, key=first_line.count)
    before = csv.field_size_limit(LONGEST_CELL)
    try:
        rows = [*csv.DictReader(io.StringIO(text), delimiter=delimiter)]
    finally:
        csv.field_size_limit(before)
    for row in rows:
        if None in row:
            problems["rows with more cells than columns"] += 1
        else:
            yield dict(row)


def _read_parquet(path: Path, problems: Problems) -> Iterator[Row]:
    parquet = import_extra("pyarrow.parquet", f"{path.name}", "datasets")
    with TaskError.about(path, remedy="check that this is a Parquet file"):
        file = parquet.ParquetFile(path)
    for batch in file.iter_batches():
        yield from batch.to_pylist()


READERS: dict[str, Callable[[Path, Problems], Iterator[Row]]] = {
    ".jsonl": _read_lines,
    ".ndjson": _read_lines,
    ".json": _read_json,
    ".csv": _read_csv,
    ".tsv": _read_csv,
    ".parquet": _read_parquet,
}
