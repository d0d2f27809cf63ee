"""Read graphs from edge lists, adjacency lists and adjacency matrices.

`cells` splits a file into rows of cells, `lists` and `matrices` turn rows into a graph, and this
module decides which of the two a file is. The time is linear in the size of the file.
"""

from __future__ import annotations

import re
import warnings
from pathlib import Path
from typing import TYPE_CHECKING

from decent.errors import InputWarning, TopologyError
from decent.files import text_files
from decent.topology.tables import cells, lists, matrices, sparse
from decent.topology.tables.cells import Table
from decent.topology.tables.graph import FileGraph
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
TOP = 1000
"""characters in which a file may say what its numbers are"""


def read(path: Path) -> networkx.Graph:
    """Return the graph in a file with one of `SUFFIXES`, and warn of what is ignored in it."""
    is_binary = path.suffix.lower() in (".npy", ".npz")
    text = "" if is_binary else text_files.decode(path.read_bytes())
    graph = _read_graph(path, text)
    if not graph.edges:
        raise TopologyError("the file has no edge between two workers", remedy=cells.FORMS)
    weights = {each.get("weight") for each in graph.edges.values()}
    if len(weights - {None, 0}) > 1 and not RATES.search(f"{path.stem} {text[:TOP]}"):
        graph.notes.append(ASSUMED)
    for note in graph.all_notes():
        warnings.warn(f"{path}: {note}", InputWarning, stacklevel=1)
    return graph.to_networkx()


def _read_graph(path: Path, text: str) -> FileGraph:
    suffix = path.suffix.lower()
    by_name = latencies_by_name(path)
    if suffix == ".npy":
        return _read_list_or_matrix(cells.from_array(path), by_name)
    if suffix == ".npz":
        return sparse.read_npz(path, by_name)
    if suffix == ".mtx" or text.lstrip().startswith(sparse.BANNER):
        comments = re.findall("^%[^%].*", text[:TOP], re.MULTILINE)
        return sparse.read_matrix_market(text, _latencies_in_any(comments) or by_name)
    if suffix == ".adjlist" or ADJACENCY_LIST_HEADER.search(text):
        return lists.read_adjacency_list(cells.from_text(text, ragged=True))
    table = cells.from_text(text)
    top = table.filled[0]
    headings = [top.cell(0), *text.split("\n")[: top.line - 1]]
    if any(top.cell(0) in row.cells for row in table.filled[1:]):  # it is a worker
        del headings[0]
    latencies = _latencies_in_any(headings) or by_name
    if counted := lists.without_counts(table):
        return lists.read_edge_list(counted, latencies)
    if suffix in (".edgelist", ".edges"):
        return lists.read_edge_list(table, latencies)
    return _read_list_or_matrix(table, latencies)


def _latencies_in_any(headings: list[str]) -> Latencies | None:
    return next(filter(None, map(latencies_in, headings)), None)


def _read_list_or_matrix(table: Table, latencies: Latencies | None) -> FileGraph:
    """Read a table as what its header, its labels or its shape show it to be."""
    if any(row.attributes is not None for row in table.rows):
        return lists.read_edge_list(table, latencies)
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
