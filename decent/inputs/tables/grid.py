"""Read a table of names and numbers, which may have no header, into memory."""

import re
from dataclasses import dataclass
from functools import cached_property

from decent.files.text_files import normalise_text
from decent.inputs.tables.notes import BadLine, Notes
from decent.inputs.tables.rows import (
    DECLARATION,
    DELIMITERS,
    QUOTED,
    Row,
    numbered_lines,
    split_rows,
)
from decent.inputs.tables.values import ERROR, number

COMMENT_LINE = re.compile(rf' *(?:%|"[#%] |(?!{ERROR.pattern})#)')
COMMENT = re.compile(r'\s#(?:\s[^"]*)?$')
"""a comment after the cells; worker#1 is a name"""
THOUSANDS = re.compile(r"[+-]?[1-9]\d{0,2}[.,]\d{3}")
"""a number whose mark may separate either thousands or decimals"""
TITLES = "lines above the table, which were ignored"


@dataclass(frozen=True)
class Grid:
    """The rows of a table without its blank margins, of which `top` and `left` give the size."""

    rows: list[Row]
    delimiter: str
    width: int
    top: int
    left: int
    comment: list[str]
    """the cells of the last comment above the rows, where numpy writes a header"""
    titles: list[Row]
    """the rows above the table that have a single cell with several words"""

    @cached_property
    def filled(self) -> list[Row]:
        """The rows that are not blank."""
        return [row for row in self.rows if any(row.cells)]


def read_grid(text: str, notes: Notes, delimiter: str = "", ragged: bool = False) -> Grid:
    """Return the table in a text, without its comments. Raises BadLine.

    By default, the delimiter is the one that most lines have, or any line of a `ragged` table.
    """
    lines: list[tuple[int, str]] = []
    comment = ""
    for count, line in numbered_lines(normalise_text(text).split("\n"), notes):
        if COMMENT_LINE.match(line):
            if not lines:
                comment = line.lstrip("#% ")
            elif re.match(rf"[#%]\w[^ ]*[{DELIMITERS}]", line):
                notes.add("rows that begin with # or %, which were skipped as comments", count)
        elif line.strip(" ") and not DECLARATION.match(line):
            lines.append((count, COMMENT.sub("", line) if "#" in line else line))
    delimiter = delimiter or _find_delimiter([line for _, line in lines], ragged)
    rows = [*split_rows(iter(lines), delimiter, notes)]
    _check_decimal_marks(rows, delimiter)
    names = comment.split(None if delimiter == " " else delimiter)
    return from_rows(rows, delimiter, tuple(each.strip(' "') for each in names))


def from_rows(rows: list[Row], delimiter: str = " ", comment: tuple[str, ...] = ()) -> Grid:
    """Return the smallest table that has all cells below the titles that are not blank."""
    titles = []
    start = 0
    for k, row in enumerate(rows):
        filled = [cell for cell in row.cells if cell]
        if len(filled) == 1 and " " in filled[0] and not filled[0].startswith("("):
            titles.append(row)
            start = k + 1
        elif filled:
            break
    used = [k for k in range(start, len(rows)) if any(rows[k].cells)]
    if not used:
        return Grid([], delimiter, 0, 0, 0, [*comment], titles)
    columns = {k for row in rows[start:] for k, cell in enumerate(row.cells) if cell}
    left = min(columns)
    right = max(columns) + 1
    inner = [row._replace(cells=row.cells[left:right]) for row in rows[used[0] : used[-1] + 1]]
    return Grid(inner, delimiter, right - left, used[0] - start, left, [*comment], titles)


def _find_delimiter(lines: list[str], ragged: bool) -> str:
    bare = [QUOTED.sub("x", line) for line in lines if line.strip()]
    if all(" " in line.strip() and not re.search(r"[;\t|]|\D,|,\D", line) for line in bare):
        return " "  # any commas are decimal commas
    needed = 1 if ragged else len(bare) // 2 + 1
    return next((each for each in DELIMITERS if sum(each in line for line in bare) >= needed), " ")


def _check_decimal_marks(rows: list[Row], delimiter: str) -> None:
    """Raise BadLine for a number such as 1,234, unless other cells show what its mark means.

    A point is the decimal mark, except next to semicolons or decimal commas.
    """
    doubtful = "." if delimiter == ";" else ""
    for mark in ",.":
        marked = (
            (row.line, column, cell)
            for row in rows
            for column, cell in enumerate(row.cells, 1)
            if mark in cell and number(cell) is not None
        )
        first = next(marked, None)
        if first is None or (mark == "." and not doubtful):
            continue
        line, column, cell = first
        if THOUSANDS.fullmatch(cell) and all(THOUSANDS.fullmatch(each[2]) for each in marked):
            what = f"has {cell}, which may be a fraction or {cell.replace(mark, '')}"
            remedy = "write numbers without a separator of thousands, or with four decimals"
            raise BadLine(line, what, remedy, column)
        doubtful = "."
