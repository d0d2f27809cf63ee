"""Find an adjacency matrix in a table, with or without names for its rows and columns."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from statistics import fmean

from decent.errors import TopologyError
from decent.inputs.tables.grid import Grid
from decent.inputs.tables.notes import BadLine
from decent.inputs.tables.rows import Row
from decent.inputs.tables.values import is_word, number
from decent.topology.edges import Edge
from decent.topology.tables.graph import FORMS, FileGraph, is_name, name
from decent.topology.tables.latencies import Latencies

ZERO = ("", "-", "–")
"""cells that stand for 0"""
NAME_THE_CORNER = (
    'put names in the first row and column, and a word such as "worker" in the corner between them'
)


@dataclass
class NamedMatrix:
    """A square matrix whose rows and columns are both in the order of `names`."""

    names: list[str]
    rows: list[Row]
    notes: list[str] = field(default_factory=list)

    @cached_property
    def entries(self) -> dict[Edge, float]:
        """The entries that are not 0. Raises TopologyError for one that is not a number."""
        entries = {}
        for i, row in enumerate(self.rows):
            for j, cell in enumerate(row.cells):
                value = 0.0 if cell in ZERO else number(cell)
                if value is None or (value < 0 and i != j):
                    what = f"has {cell!r}, which is not a number of 0 or more"
                    remedy = "give an adjacency matrix, with 0 where there is no edge"
                    raise BadLine(
                        row.line, what, remedy, self.names[j] if j < len(self.names) else ""
                    )
                if value:
                    entries[i, j] = value
        return entries

    @property
    def has_constant_diagonal(self) -> bool:
        """Whether all workers have the same entry on the diagonal, which is usually 0."""
        return len({self.entries.get((i, i)) for i in range(len(self.names))}) == 1

    def asymmetry(self) -> Edge | None:
        """Return an entry that differs from its mirror image, unless one triangle is empty."""
        if len({i < j for i, j in self.entries if i != j}) < 2:
            return None
        for (i, j), value in self.entries.items():
            if not math.isclose(value, self.entries.get((j, i), 0), rel_tol=1e-6):
                return i, j
        return None

    def to_graph(self, latencies: Latencies | None = None) -> FileGraph:
        """Return the graph. Raises TopologyError unless weights are symmetric or triangular."""
        if latencies:
            return self._with_latencies(latencies)
        if (entry := self.asymmetry()) is not None:
            i, j = entry
            raise TopologyError(
                f"the matrix is not symmetric: line {self.rows[i].line} has {self.entries[i, j]:g} "
                f"from worker {self.names[i]} to {self.names[j]}, but the way back has "
                f"{self.entries.get((j, i), 0):g}",
                remedy="exchanges go both ways, so make it symmetric, or fill only one triangle. "
                'If these are latencies, begin the file with the line "# latency (ms)"',
            )
        graph = FileGraph(dict.fromkeys(self.names), notes=self.notes)
        for (i, j), value in self.entries.items():
            if i <= j or (j, i) not in self.entries:
                graph.add_edge(self.rows[i].line, self.names[i], self.names[j], {"weight": value})
        return graph

    def _with_latencies(self, latencies: Latencies) -> FileGraph:
        note = latencies.note
        if self.asymmetry():
            note += ". A link has the mean of its two directions"
        graph = FileGraph(dict.fromkeys(self.names), notes=[*self.notes, note])
        for i, j in sorted({(min(pair), max(pair)) for pair in self.entries if pair[0] != pair[1]}):
            mean = fmean(self.entries[pair] for pair in ((i, j), (j, i)) if pair in self.entries)
            link = {"round_trip_ms": latencies.round_trip_ms(mean)}
            graph.add_edge(self.rows[i].line, self.names[i], self.names[j], link)
        return graph


def find_with_labels(table: Grid) -> NamedMatrix | None:
    """Return the matrix if the first row and the first column have the same names."""
    top, *rest = table.filled
    header = top.cells
    if len(header) == len(rest) + 1:
        if number(header[0]) is not None:
            return None
        header = header[1:]
    elif table.width != len(header) + 1:  # R and printed data frames have no cell in the corner
        return None
    names = _as_names(header)
    by_name = {name(row.cell(0)): row._replace(cells=row.cells[1:]) for row in rest}
    if names is None or not len(names) == len(rest) == table.width - 1:
        return None
    if {*names} != {*by_name}:
        is_matrix = not top.cell(0) or 2 * len(by_name.keys() & names) > len(names)
        if len(names) > 3 and is_matrix and all(map(is_word, [*names, *by_name])):
            missing = next(each for each in names if each not in by_name)
            other = next((f"; one is called {k!r}" for k in by_name if k not in names), "")
            raise TopologyError(
                f"the matrix has a column {missing!r}, but no row of that name{other}",
                remedy="put the same names in its first row and its first column",
            )
        return None
    if len(header) == len(top.cells) and len(names) == 2 and not any(map(is_word, names)):
        return None  # three edges, the first without a weight
    matrix = NamedMatrix(names, [by_name[each] for each in names])
    if table.delimiter == " ":
        _check_row_lengths(matrix)
    if not top.cell(0) and _labels_may_be_weights(matrix, rest):
        doubt = "the first row and column may be the workers' numbers, or weights"
        if len(names) < 3 or names != _count(1, len(names)):
            raise TopologyError(doubt, remedy=NAME_THE_CORNER)
        matrix.notes.append(f"{doubt}. They are read as numbers; for weights, put 0 in the corner")
    return matrix


def _labels_may_be_weights(matrix: NamedMatrix, rows: list[Row]) -> bool:
    """Return whether the table with its labels is a symmetric matrix with a blank diagonal too."""
    if not all(map(number, matrix.names)) or matrix.rows[0].line != rows[0].line:
        return False
    if any(row.cell(i) for i, row in enumerate(matrix.rows)):
        return False
    return all((j, i) in matrix.entries for i, j in matrix.entries)


def find_triangle_of_blanks(table: Grid) -> NamedMatrix | None:
    """Return a triangular matrix without names whose blank first row or column is no margin."""
    cells = [cell for row in table.rows for cell in row.cells]
    if bool(table.top) == bool(table.left) or any(map(is_word, cells)):
        return None
    if all(cells) and 0 in map(number, cells):
        return None
    offsets = [
        (j + table.left) - (i + table.top)
        for i, row in enumerate(table.rows)
        for j, cell in enumerate(row.cells)
        if cell
    ]
    if min(offsets) <= 0 <= max(offsets):
        return None
    rows = [row._replace(cells=[""] * table.left + row.cells) for row in table.rows]
    n = max(table.top + len(rows), table.left + table.width)
    return NamedMatrix(_count(0, n), [Row(0, [])] * table.top + rows)


def find_by_shape(table: Grid) -> NamedMatrix | None:
    """Return the matrix if the table is square, but for names in the first row or column."""
    top, *rest = table.filled
    n = table.width
    header = _as_names(top.cells) if len(top.cells) == n else None
    first_column = _as_names([row.cell(0) for row in table.filled])
    if header and len(rest) == n:
        matrix = NamedMatrix(header, rest)
    elif header and all(map(is_word, header)) and rest and _lacks_blank_rows(table):
        matrix = NamedMatrix(header, table.rows[1:])
    elif len(table.filled) == n:
        matrix = NamedMatrix(_names_in_comment(table) or _count(0, n), table.filled)
    elif first_column and len(first_column) == n - 1:
        matrix = NamedMatrix(
            first_column, [row._replace(cells=row.cells[1:]) for row in table.filled]
        )
    else:
        return None
    cells = [cell for row in matrix.rows for cell in row.cells]
    if n <= 3 and any(is_word(cell) and cell not in ZERO for cell in cells):
        return None
    if n > 3:
        _check_row_lengths(matrix)
    elif any(len(row.cells) < len(matrix.names) for row in matrix.rows) and len(top.cells) > 1:
        return None
    counts = header in (_count(0, n), _count(1, n))
    if n > 3 and counts and matrix.rows[0] is top:
        doubt = "the first row may be the workers' numbers"
        if not all(cells):
            raise TopologyError(doubt, remedy=NAME_THE_CORNER)
        matrix.notes.append(f"{doubt}, but is read as weights. Otherwise {NAME_THE_CORNER}")
    return matrix


def _names_in_comment(table: Grid) -> list[str] | None:
    """Return the names in a header of numpy.savetxt. Without delimiters it may be a sentence."""
    if table.delimiter != " " and len(table.comment) == table.width:
        return _as_names(table.comment)
    return None


def _lacks_blank_rows(table: Grid) -> bool:
    """Return whether the rows below the header may be a triangle whose last rows are blank."""
    rows = table.rows[1:]
    upper = not any(any(row.cells[: i + 1]) for i, row in enumerate(rows))
    lower = not any(any(row.cells[i:]) for i, row in enumerate(rows))
    return len(rows) <= table.width and (upper or lower)


def _check_row_lengths(matrix: NamedMatrix) -> None:
    """Raise TopologyError for a row that is cut short, unless all rows end at the diagonal."""
    n = len(matrix.names)
    if all(len(row.cells) == i + 1 for i, row in enumerate(matrix.rows)):
        return
    for row in matrix.rows:
        if len(row.cells) != n:
            raise TopologyError(
                f"line {row.line} has {len(row.cells)} numbers, but a row of this matrix needs {n}",
                remedy=FORMS,
            )


def _as_names(cells: Sequence[str]) -> list[str] | None:
    """Return the names in `cells`, or None unless they are two or more different names."""
    names = [*map(name, cells)]
    return names if all(map(is_name, cells)) and len({*names}) == len(names) > 1 else None


def _count(start: int, n: int) -> list[str]:
    """Return `n` consecutive numbers as names."""
    return [str(i) for i in range(start, start + n)]
