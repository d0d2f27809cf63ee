"""Read graphs from edge lists, adjacency lists and adjacency matrices.

`lists` and `matrices` turn the rows of a table into a graph, and this module decides
which of the two a file is. The time is linear in the size of the file.
"""

from __future__ import annotations

import re
import warnings
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from decent.errors import InputWarning, TopologyError
from decent.files import text_files
from decent.inputs.tables.grid import TITLES, Grid, from_rows, read_grid
from decent.inputs.tables.notes import BadLine, Notes
from decent.inputs.tables.rows import QUOTED
from decent.inputs.tables.values import is_word
from decent.topology.tables import arrays, lists, matrices
from decent.topology.tables.graph import FORMS, FileGraph
from decent.topology.tables.latencies import (
    ASSUMED,
    RATES,
    Latencies,
    latencies_by_name,
    latencies_in,
)

if TYPE_CHECKING:
    import networkx

SUFFIXES = (
    ".csv",
    ".tsv",
    ".txt",
    ".dat",
    ".edgelist",
    ".edges",
    ".adjlist",
    ".npy",
    ".npz",
    ".mtx",
)
ADJACENCY_LIST_HEADER = re.compile(r"^# GMT \w{3} \w{3} ", re.MULTILINE)
"""the comment that networkx's write_adjlist puts at the top"""
PYTHON_VALUE = re.compile(
    rf"{QUOTED.pattern}|(?<![^\s,;|])(?:\((?=[\d('-]|np\.)(?:[^()\n]|\([^()\n]*+\))*+\)|\{{.*)"
)
"""a tuple or a dictionary, which networkx writes without quotes, or else a cell in quotes"""
TOP = 1000
"""characters in which a file may say what its numbers are"""


def read(path: Path, data: bytes) -> networkx.Graph:
    """Return the graph in the `data` of a file with one of `SUFFIXES`. Warns of what is ignored."""
    name = Path(text_files.uncompressed_name(path))
    is_binary = name.suffix.lower() in (".npy", ".npz")
    text = "" if is_binary else text_files.decode(data)
    notes = Notes()
    try:
        graph = _read_array(name, data) if is_binary else _read_text(name, text, notes)
    except BadLine as error:
        raise TopologyError(str(error), remedy=error.remedy) from None
    if not graph.edges:
        raise TopologyError("the file has no edge between two workers", remedy=FORMS)
    weights = {each.get("weight") for each in graph.edges.values()}
    if len(weights - {None, 0}) > 1 and not RATES.search(f"{name.stem} {text[:TOP]}"):
        graph.notes.append(ASSUMED)
    if notes.counts:
        graph.notes.append(f"the file has {notes.describe()}")
    for note in graph.all_notes():
        warnings.warn(f"{path}: {note}", InputWarning, stacklevel=1)
    return graph.to_networkx()


def _read_array(path: Path, data: bytes) -> FileGraph:
    if path.suffix.lower() == ".npz":
        return arrays.read_npz(data, latencies_by_name(path))
    return _read_list_or_matrix(arrays.read_npy(data), latencies_by_name(path))


def _read_text(path: Path, text: str, notes: Notes) -> FileGraph:
    suffix = path.suffix.lower()
    by_name = latencies_by_name(path)
    if suffix == ".mtx" or text.lstrip().startswith(arrays.BANNER):
        comments = re.findall("^%[^%].*", text[:TOP], re.MULTILINE)
        return arrays.read_matrix_market(text, _latencies_in_any(comments) or by_name)
    is_adjacency_list = suffix == ".adjlist" or bool(ADJACENCY_LIST_HEADER.search(text))
    table = read_grid(PYTHON_VALUE.sub(_quoted, text), notes, ragged=is_adjacency_list)
    if not table.rows:
        raise TopologyError("the file lists no edges", remedy=FORMS)
    if not is_adjacency_list:
        table = _without_short_title(table)
    for title in table.titles:
        if not latencies_in(title.text):
            notes.add(TITLES, title.line)
    if is_adjacency_list:
        return lists.read_adjacency_list(table)
    top = table.filled[0]
    headings = [top.cell(0), *text.split("\n")[: top.line - 1]]
    if any(top.cell(0) in row.cells for row in table.filled[1:]):  # it is a worker
        del headings[0]
    latencies = _latencies_in_any(headings) or by_name
    if counted := lists.without_counts(table):
        return lists.read_edge_list(counted, latencies)
    if suffix in (".edgelist", ".edges") or lists.has_dictionaries(table):
        return lists.read_edge_list(table, latencies)
    return _read_list_or_matrix(table, latencies)


def _without_short_title(table: Grid) -> Grid:
    """Take a first row of one word for a title, if a header follows it."""
    top, *rest = table.filled
    if len(rest) < 2 or any(top.cells[1:]) or not is_word(top.cell(0)):
        return table
    below = replace(from_rows(rest, table.delimiter), titles=[*table.titles, top])
    has_header = below.rows and (lists.has_header(below) or matrices.find_with_labels(below))
    return below if has_header else table


def _quoted(found: re.Match[str]) -> str:
    """Return a match of `PYTHON_VALUE` as one cell of a CSV file."""
    return found[0] if found[0].startswith('"') else '"' + found[0].replace('"', '""') + '"'


def _latencies_in_any(headings: list[str]) -> Latencies | None:
    return next(filter(None, map(latencies_in, headings)), None)


def _read_list_or_matrix(table: Grid, latencies: Latencies | None) -> FileGraph:
    """Read a table as what its header, its labels or its shape show it to be."""
    matrix = matrices.find_with_labels(table)
    if matrix is None and lists.has_header(table):
        return lists.read_edge_list(table, latencies)
    matrix = matrix or matrices.find_triangle_of_blanks(table)
    if matrix is not None:
        return matrix.to_graph(latencies)
    matrix = matrices.find_by_shape(table)
    if matrix is None:
        return lists.read_edge_list(table, latencies)
    if table.width > 3 or not lists.has_names_at_ends(table):
        return matrix.to_graph(latencies)

    # Up to four rows of two or three cells may be either.
    is_list = lists.is_plain_edge_list(table)
    if is_list and not (matrix.has_constant_diagonal and matrix.asymmetry() is None):
        return lists.read_edge_list(table, latencies)
    if not is_list and matrix.has_constant_diagonal:
        return matrix.to_graph(latencies)
    raise TopologyError(
        "this small table may be an edge list or an adjacency matrix",
        remedy='put the header "source, target, weight" above an edge list, or names in the first '
        "row and column of a matrix",
    )
