"""Split the lines of a CSV or JSON Lines file into rows, one at a time."""

import csv
import json
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from decent.inputs.tables.notes import BadLine, Notes

DELIMITERS = ";\t|,"
"""The comma is last, because it may be a decimal mark."""
DECLARATION = re.compile(r'"?sep=(.)', re.IGNORECASE)
"""a first line that tells Excel the delimiter"""
QUOTED = re.compile(r'"[^"]*+(?:""[^"]*+)*+"')
HOW_TO_QUOTE = 'close the quote, or if it is part of the text, write the cell like "a ""b"" c"'
NOT_JSON = object()
"""stands for the value of a line that cannot be parsed"""

Lines = Iterator[tuple[int, str]]
"""lines with their numbers, which are counted from 1"""

csv.field_size_limit(2**31 - 1)  # a cell may hold a book, and the default is 128 KiB


class Row(NamedTuple):
    """The cells of a row, which may have several lines, and the number of its first line."""

    line: int
    cells: list[str]
    text: str = ""
    """the row as it is written"""

    def cell(self, column: int) -> str:
        """Return a cell, which is blank beyond the end of the row."""
        return self.cells[column] if column < len(self.cells) else ""


def numbered_lines(lines: Iterable[str], notes: Notes) -> Lines:
    """Yield each line without its end, and without what damaged or joined files have."""
    for number, line in enumerate(lines, 1):
        if "\0" in line:
            notes.add("lines with NUL characters, which were removed", number)
            line = line.replace("\0", "")
        yield number, line.removeprefix("\N{BYTE ORDER MARK}").removesuffix("\n")


def split_rows(lines: Lines, delimiter: str, notes: Notes, strip: bool = True) -> Iterator[Row]:
    """Yield the rows in `lines`. The delimiter " " stands for any run of spaces and tabs.

    With `strip`, spaces around cells are removed. Raises BadLine for a quote that is not closed.
    """
    for number, text in lines:
        if delimiter == " ":
            text = text.replace("\t", " ").strip()
        if '"' in text:
            cells, text = _split_with_quotes(number, text, lines, delimiter, notes, strip)
        else:  # the same result as with csv, but much faster for long texts
            cells = text.split(None if delimiter == " " else delimiter)
        yield Row(number, [cell.strip() for cell in cells] if strip else cells, text)


def _split_with_quotes(
    number: int, first: str, more: Lines, delimiter: str, notes: Notes, strip: bool
) -> tuple[list[str], str]:
    """Return the cells and the text of a row, which continues in `more` while a quote is open."""
    taken = [first]

    def parse(start: str) -> list[str]:
        def lines() -> Iterator[str]:
            yield start + "\n"
            for _, line in more:
                taken.append(line)
                yield line + "\n"
            raise BadLine(number, "opens a quote that is never closed", HOW_TO_QUOTE)

        return next(csv.reader(lines(), delimiter=delimiter, skipinitialspace=strip, strict=True))

    def quote_properly(cell: re.Match[str]) -> str:
        quoted, rest = cell.groups("")
        if not (quoted and rest.strip()):
            return quoted or rest
        if "\n" in quoted:
            what = f"opens a quote that takes in the rows up to line {number + len(taken) - 1}"
            raise BadLine(number, what, HOW_TO_QUOTE)
        notes.add("cells with text after a closing quote, which keep their quotes", number)
        return '"' + (quoted + rest).replace('"', '""') + '"'

    indent = "" if delimiter == " " else " *"
    pattern = f"(?:{indent}({QUOTED.pattern}))?([^{delimiter}]*)"
    try:
        cells = parse(first)
    except csv.Error:  # something follows a closing quote
        cells = []
    if not cells or any(cell.startswith(' "') for cell in cells):  # or a space precedes one
        try:
            cells = parse(re.sub(pattern, quote_properly, "\n".join(taken)))
        except csv.Error:
            raise BadLine(number, "has a quote in the middle of a cell", HOW_TO_QUOTE) from None
    return cells, "\n".join(taken)


def read_json_lines(
    lines: Iterable[str], notes: Notes, keep: Callable[[], bool] = lambda: True
) -> Iterator[tuple[int, Any]]:
    """Yield the number and the value of each line that is not blank, if `keep()` is true."""
    for number, line in numbered_lines(lines, notes):
        if line.strip() and keep():
            try:
                value = json.loads(line)
            except ValueError, RecursionError:
                value = NOT_JSON
            yield number, value
