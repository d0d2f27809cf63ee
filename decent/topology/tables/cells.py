"""Split a text or an array into rows of cells, and read the numbers in them."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import cached_property, lru_cache
from pathlib import Path
from typing import NamedTuple

import numpy as np

from decent.errors import TopologyError
from decent.files.text_files import normalise_text
from decent.inputs.tables.values import THOUSANDS

FORMS = (
    "write two names and an optional weight on each line, or a square matrix; the name of an "
    "adjacency list has to end in .adjlist"
)
TUPLE = r"\((?:[^()]|\([^()]*+\))*+\)"
QUOTED = r'"(?:[^"]|"")*+"'
ENCLOSED = re.compile(f"{QUOTED}|{TUPLE}")
"""a part of a line in which delimiters do not count"""
NUMBER = re.compile(r"[+-]?(?:\d++(?:[.,]\d*+)?|[.,]\d++)(?:e[+-]?\d++)?", re.IGNORECASE)
COMMENT = re.compile(r"(?:^|\s)#(?:\s|$)")
"""the start of a comment after data; worker#1 is a name"""


class Row(NamedTuple):
    """The cells in a line of a file, whose lines are counted from 1."""

    line: int
    cells: list[str]
    attributes: str | None = None
    """the dictionary with which networkx ends the line of an edge"""

    def cell(self, column: int) -> str:
        """Return a cell, which is blank beyond the end of the row."""
        return self.cells[column] if column < len(self.cells) else ""


@dataclass(frozen=True)
class Table:
    """The rows of a file without the blank margins, of which `top` and `left` give the size."""

    rows: list[Row]
    delimiter: str
    """empty for spaces, between which no cell can be blank"""
    width: int
    top: int
    left: int
    comment: list[str]
    """the cells of the last comment above the rows, where numpy writes a header"""

    @cached_property
    def filled(self) -> list[Row]:
        """The rows that are not blank."""
        return [row for row in self.rows if any(row.cells)]


@lru_cache(maxsize=1024)
def number(cell: str) -> float | None:
    """Return the number in a cell, with a decimal point or comma, or None if it holds none."""
    if NUMBER.fullmatch(cell):
        return float(cell.replace(",", "."))
    return {"true": 1.0, "false": 0.0}.get(cell.lower())


def is_name(cell: str) -> bool:
    """Return whether a cell can name a worker: it is neither blank nor a fraction."""
    value = number(cell)
    return bool(cell) if value is None else value.is_integer()


def is_word(cell: str) -> bool:
    """Return whether a cell is neither blank nor a number."""
    return bool(cell) and number(cell) is None


def name(cell: str) -> str:
    """Return the name in a cell, so that 1, 1.0 and 1e+00 are the same worker."""
    value = number(cell)
    if value is None or not value.is_integer() or cell.isalpha():
        return cell
    return str(int(cell) if cell.isdecimal() else int(value))


def from_array(path: Path) -> Table:
    """Return the table in a file of numpy.save. Pickled objects are never loaded."""
    remedy = "save numbers or strings with numpy.save"
    with path.open("rb") as file, TopologyError.about("not an array", remedy=remedy):
        array = np.lib.format.read_array(file, allow_pickle=False)
    if array.ndim != 2 or array.dtype.kind not in "biufU" or not array.size:
        raise TopologyError(
            f"the array has shape {array.shape} and type {array.dtype}",
            remedy="save a square matrix, or one row for each edge",
        )
    rows = [Row(line, [*map(str, values)]) for line, values in enumerate(array.tolist(), 1)]
    return _without_margins(rows, "", [])


def from_text(text: str, ragged: bool = False) -> Table:
    """Return the table in a text, without its comments and its title.

    In a `ragged` table, most lines may have a single cell and so no delimiter.
    """
    lines: list[tuple[int, str, str | None]] = []
    comment = ""
    for count, line in enumerate(normalise_text(text).split("\n"), 1):
        if line.lstrip(' "').startswith(("#", "%", "sep=")):
            if not lines:
                comment = line.lstrip("#% ")
            continue
        data, brace, rest = COMMENT.split(line)[0].partition("{")
        if data.strip(" "):
            lines.append((count, data, brace + rest if brace else None))
    delimiter = _find_delimiter([data for _, data, _ in lines], ragged)
    rows = [Row(count, _split(data, delimiter), attributes) for count, data, attributes in lines]
    table = _without_margins(_without_title(rows), delimiter, _split(comment, delimiter))
    _check_decimal_marks(table)
    return table


def _find_delimiter(lines: list[str], ragged: bool) -> str:
    """Return the delimiter that most lines have (any line, if `ragged`), or "" for spaces."""
    bare = [ENCLOSED.sub("x", line) for line in lines if line.strip()]
    if all(" " in line.strip() and not re.search(r"[;\t|]|\D,|,\D", line) for line in bare):
        return ""  # any commas are decimal commas
    needed = 1 if ragged else len(bare) // 2 + 1
    for delimiter in ";\t,|":
        if sum(delimiter in line for line in bare) >= needed:
            return delimiter
    return ""


def _split(line: str, delimiter: str) -> list[str]:
    """Split a line into cells, but not within quotes or tuples."""
    if '"' not in line and "(" not in line:
        return [cell.strip() for cell in line.split(delimiter or None)]
    if delimiter:
        pattern = rf"((?:{ENCLOSED.pattern}|[^{delimiter}])*+)[{delimiter}]"
    else:
        pattern = rf"(?:{ENCLOSED.pattern}|\S)++"
    return [_unquote(cell.strip()) for cell in re.findall(pattern, line + delimiter)]


def _unquote(cell: str) -> str:
    return cell[1:-1].replace('""', '"').strip() if re.fullmatch(QUOTED, cell) else cell


def _without_title(rows: list[Row]) -> list[Row]:
    """Drop the first rows if each has a single cell with several words, as a title has."""
    start = 0
    for k, row in enumerate(rows):
        filled = [cell for cell in row.cells if cell]
        if len(filled) == 1 and " " in ENCLOSED.sub("", filled[0]) and row.attributes is None:
            start = k + 1
        elif filled:
            break
    return rows[start:]


def _without_margins(rows: list[Row], delimiter: str, comment: list[str]) -> Table:
    """Return the smallest table that has all cells that are not blank."""
    used = [k for k, row in enumerate(rows) if any(row.cells)]
    if not used:
        raise TopologyError("the file lists no edges", remedy=FORMS)
    columns = {k for row in rows for k, cell in enumerate(row.cells) if cell}
    left = min(columns)
    right = max(columns) + 1
    inner = [row._replace(cells=row.cells[left:right]) for row in rows[used[0] : used[-1] + 1]]
    return Table(inner, delimiter, right - left, used[0], left, comment)


def _check_decimal_marks(table: Table) -> None:
    """Raise TopologyError if a mark that is unusual for the delimiter may separate thousands."""
    mark = "." if table.delimiter == ";" else ","
    marked = [
        (row.line, cell)
        for row in table.rows
        for cell in row.cells
        if mark in cell and number(cell) is not None
    ]
    if marked and all(THOUSANDS.fullmatch(cell) for _, cell in marked):
        line, cell = marked[0]
        raise TopologyError(
            f"line {line}: {cell} may be a fraction or {cell.replace(mark, '')}",
            remedy="write numbers without a separator of thousands, or with four decimals",
        )
