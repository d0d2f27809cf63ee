"""Read a CSV or TSV file with a header, one row at a time.

The delimiter and the header are found by the names of the columns that the caller knows. Titles
above the header, empty rows, repeated headers and pandas' index are left out.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import NamedTuple

from decent.inputs.tables.notes import BadLine, Notes
from decent.inputs.tables.rows import (
    DECLARATION,
    DELIMITERS,
    QUOTED,
    Row,
    numbered_lines,
    split_rows,
)
from decent.inputs.tables.values import ALL_GAPS, GAPS, column_name

TITLE_LINES = 50
"""the number of lines in which the header is searched"""
LONGEST_HEADER = 10_000
"""characters of a line that are searched for names of columns"""
TOO_LONG = "rows with more cells than columns"


class NamedRow(NamedTuple):
    """The cells of a row by the names of their columns, and the number of its first line."""

    line: int
    cells: dict[str, str]
    is_too_long: bool = False
    """whether it has more cells than there are columns, so that they may be in the wrong ones"""


class Table:
    """The rows below the header in `lines`. Iterating over them may raise BadLine.

    `known` are names of columns, as `column_name` spells them. `delimiter` is used if the header
    shows none. Spaces around cells are removed with `strip`, or if the header has some.
    """

    def __init__(
        self,
        lines: Iterable[str],
        known: Collection[str],
        notes: Notes,
        delimiter: str = ",",
        strip: bool = False,
    ) -> None:
        self._notes = notes
        numbered = numbered_lines(lines, notes)
        top = [*islice(numbered, TITLE_LINES)]
        texts = [line[:LONGEST_HEADER] for _, line in top] or [""]
        start, delimiter = _find_header(texts, known, delimiter)
        self.titles = [number for number, line in top[:start] if _has_content(line)]
        """the numbers of the lines above the header that are not empty"""
        self._delimiter = delimiter
        self._is_spaced = f"{delimiter} " in texts[start]
        rest = chain(top[start:], numbered)
        self._rows = split_rows(rest, delimiter, notes, strip or self._is_spaced)
        self.columns: list[str] = []
        """the names of the columns; "" for one that has none"""
        self._set_columns(next(self._rows, Row(1, [])), known)
        self.takes_rest = len(self.columns) == 1
        """whether the last column takes the rest of a row that has unquoted delimiters"""

    def _set_columns(self, header: Row, known: Collection[str]) -> None:
        self.columns = []
        for place, name in enumerate(map(column_name, header.cells), 1):
            if name in self.columns and name in known:
                raise BadLine(header.line, f"names two columns {name!r}", "rename one of them")
            self.columns.append(f"{name}.{place}" if name and name in self.columns else name)
        self._width = len(self.columns)
        while self.columns and not self.columns[-1]:
            self.columns.pop()
        self._header = sorted(map(column_name, header.cells[: len(self.columns)]))
        self._first_cells = {cell.strip().lower() for cell in header.cells} | {*self._header}
        self._unnamed = [place for place, name in enumerate(self.columns) if not name]

    def __iter__(self) -> Iterator[NamedRow]:
        for row in self._rows:
            cells = row.cells
            if not any(map(str.strip, cells)):
                continue
            if self._is_header(cells):
                self._notes.add("repeated headers, which were skipped", row.line)
                self._set_columns(row, ())  # a joined file may have another order
                continue
            if "\n" in row.text and self._looks_like_rows(row.text):
                self._notes.add("quotes around lines that look like rows of their own", row.line)
            is_too_long = False
            if len(cells) != len(self.columns):
                cells, is_too_long = self._fit(row)
            if not ALL_GAPS.isdisjoint(cells):
                cells = [self._without_gap(cell, row.line) for cell in cells]
            named = dict(zip(self.columns, cells, strict=False))
            if self._unnamed:
                self._check_unnamed(cells, row.line)
                del named[""]
            yield NamedRow(row.line, named, is_too_long)

    def _is_header(self, cells: Sequence[str]) -> bool:
        if cells[0][:100].strip().lower() not in self._first_cells:
            return False
        names = [column_name(cell[:100]) for cell in cells]
        width = len(self._header)
        return sorted(names[:width]) == self._header and not any(names[width:])

    def _looks_like_rows(self, text: str) -> bool:
        """Return whether each line of a row has the delimiters of a whole row.

        Two stray quotes cause that. Commas in sentences do not count: a space follows them.
        """
        delimiter = self._delimiter
        for line in text.split("\n"):
            count = line.count(delimiter)
            if delimiter != "\t" and not self._is_spaced:
                count -= line.count(f"{delimiter} ")
            if line and count != self._width - 1:
                return False
        return self._width > 1

    def _fit(self, row: Row) -> tuple[list[str], bool]:
        """Return one cell for each column, and whether the row is too long for that."""
        width = len(self.columns)
        cells = row.cells[:width]
        further = row.cells[width:]
        if len(cells) < width:
            self._notes.add("rows with fewer cells than columns", row.line)
            return cells + [""] * (width - len(cells)), False
        if not any(map(str.strip, further)):
            return cells, False
        is_too_long = any(map(str.strip, row.cells[self._width :]))
        *first, rest = row.text.split(self._delimiter, width - 1)
        takes_rest = self.takes_rest and not any(each.count('"') % 2 for each in first)
        if takes_rest and rest.lstrip().startswith('"'):
            is_too_long = False  # the quotes show where the last column ends
        elif takes_rest and (is_too_long or f"{self._delimiter} " in rest):
            what = f"rows with an unquoted {self._delimiter!r}, read as part of"
            self._notes.add(f"{what} {self.columns[-1]!r}", row.line)
            return [*cells[:-1], rest.rstrip(self._delimiter).strip()], False
        if not is_too_long:
            self._note_unnamed(row.line)
        return cells, is_too_long

    def _without_gap(self, cell: str, line: int) -> str:
        if cell in ALL_GAPS:
            meaning = "empty" if cell in GAPS else "text"
            self._notes.add(f"cells with {cell}, which were read as {meaning}", line)
        return "" if cell in GAPS else cell

    def _check_unnamed(self, cells: Sequence[str], line: int) -> None:
        """Note cells in columns without a name, unless they number the rows as pandas does."""
        for count, place in enumerate(self._unnamed):
            cell = cells[place].strip()
            if cell and not (count == place and cell.isdecimal()):
                self._note_unnamed(line)

    def _note_unnamed(self, line: int) -> None:
        self._notes.add("cells in a column without a name, which were ignored", line)


def _has_content(line: str) -> bool:
    return bool(line.strip(f'{DELIMITERS}" \n')) and not DECLARATION.match(line)


def _find_header(lines: Sequence[str], known: Collection[str], default: str) -> tuple[int, str]:
    """Return the index of the line that names the columns, and the delimiter.

    It is the first line with the most known names; without any, the first that has content.
    """
    declared = DECLARATION.match(lines[0])
    delimiters = declared[1] if declared else default + DELIMITERS

    def count_known(line: str, delimiter: str) -> int:
        cells = QUOTED.sub(lambda quoted: quoted[0].replace(delimiter, " "), line).split(delimiter)
        names = {column_name(cell) for cell in cells if len(cell) < 100}
        return sum(name in known for name in names)

    filled = [index for index, line in enumerate(lines) if _has_content(line)] or [len(lines) - 1]
    start = filled[0]
    most = 0
    for index in filled:
        if most and lines[index].count('"') % 2:  # the next lines may be inside a cell
            break
        count = max(count_known(lines[index], each) for each in delimiters)
        if count > most:
            start = index
            most = count
    header = lines[start]
    return start, max(delimiters, key=lambda each: (count_known(header, each), header.count(each)))
