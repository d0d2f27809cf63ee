"""Read adjacency matrices in the formats of SciPy and NumPy: Matrix Market, .npz and .npy."""

import io
import re
import zipfile
from typing import Any

import numpy as np

from decent.errors import TopologyError
from decent.inputs.tables.grid import Grid, from_rows
from decent.inputs.tables.notes import BadLine
from decent.inputs.tables.rows import Row
from decent.topology.edges import MAX_EDGES, check_size
from decent.topology.tables.graph import FileGraph
from decent.topology.tables.latencies import Latencies

BANNER = "%%MatrixMarket"
ENTRY_BYTES = 24


def read_npy(data: bytes) -> Grid:
    """Return the table in a file of `numpy.save`. Pickled objects are never loaded."""
    with TopologyError.about("not an array", remedy="save numbers or strings with numpy.save"):
        array = np.lib.format.read_array(io.BytesIO(data), allow_pickle=False)
    if array.ndim != 2 or array.dtype.kind not in "biufU" or not array.size:
        raise TopologyError(
            f"the array has shape {array.shape} and type {array.dtype}",
            remedy="save a square matrix, or one row for each edge",
        )
    return from_rows([Row(line, [*map(str, each)]) for line, each in enumerate(array.tolist(), 1)])


def read_matrix_market(text: str, latencies: Latencies | None) -> FileGraph:
    from scipy.io import mminfo, mmread

    data = (text.strip() + "\n").encode()
    rows, _, entries, _, field, _ = mminfo(io.BytesIO(data))
    check_size(rows, entries // 2)
    # SciPy reads as much of a cell as fits the field, so 1,5 would become 1.
    pattern = r"[+-]?\d++" if field == "integer" else r"[+-]?[\d.]++(?:[eE][+-]?\d++)?"
    cell = re.compile(pattern)
    for line, content in enumerate(text.split("\n"), 1):
        for column, each in enumerate(content.partition("%")[0].split(), 1):
            if not cell.fullmatch(each):
                what = f"has {each[:40]!r}, which is not a number of the type {field}"
                raise BadLine(line, what, "correct it, or write the file with mmwrite", column)
    return _as_graph(mmread(io.BytesIO(data)), latencies)


def read_npz(data: bytes, latencies: Latencies | None) -> FileGraph:
    """Read a file of `scipy.sparse.save_npz`. Pickled objects are never loaded."""
    from scipy.sparse import load_npz

    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        if sum(each.file_size for each in archive.infolist()) > ENTRY_BYTES * MAX_EDGES:
            raise TopologyError("the matrix is too large", remedy="use a graph with fewer edges")
    matrix = load_npz(io.BytesIO(data))
    if hasattr(matrix, "check_format"):  # converting trusts its indices
        matrix.check_format(full_check=True)
    return _as_graph(matrix, latencies)


def _as_graph(matrix: Any, latencies: Latencies | None) -> FileGraph:
    from scipy.sparse import coo_array

    rows, columns = matrix.shape
    if rows != columns or matrix.dtype.kind not in "biuf":
        raise TopologyError(
            f"the matrix has the shape {matrix.shape} and the type {matrix.dtype}",
            remedy="give a square matrix of real numbers",
        )
    check_size(rows)
    entries = coo_array(matrix)
    entries.sum_duplicates()
    entries.eliminate_zeros()
    graph = FileGraph(dict.fromkeys(map(str, range(rows))))
    for i, j, value in zip(entries.row, entries.col, map(float, entries.data), strict=True):
        if not latencies:
            graph.add_edge(i + 1, str(i), str(j), {"weight": value})
        elif i != j:
            graph.add_edge(i + 1, str(i), str(j), {"round_trip_ms": latencies.round_trip_ms(value)})
    if latencies:
        graph.notes.append(latencies.note)
    return graph
