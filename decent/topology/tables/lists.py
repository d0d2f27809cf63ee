"""Read edge lists, with or without a header, and adjacency lists."""

import re
from dataclasses import replace
from typing import NamedTuple

from decent.errors import TopologyError
from decent.inputs.tables.grid import Grid
from decent.inputs.tables.notes import BadLine
from decent.inputs.tables.rows import Row
from decent.inputs.tables.values import is_word, number
from decent.topology.edges import LINK_KEYS
from decent.topology.tables.graph import FORMS, Attributes, FileGraph, is_name, name
from decent.topology.tables.latencies import Latencies, find_column

ENDS = (("source", "target"), ("from", "to"), ("src", "dst"))
"""headers of the two columns that name the workers"""
COUNTED = ["0", "1"], ["0", "1", "2"]
"""the header that pandas writes for columns without names"""
KEYS = ("weight", "rate", *LINK_KEYS)
HEADING = re.compile(r"(?!(?:nan|inf|none|null|na|true|false)$)[^\W\d].*", re.IGNORECASE)
"""a cell that may head a column: it starts with a letter, and is not a value"""
ATTRIBUTE = re.compile(r"""['"](\w++)['"]: *+(?:np\.\w++\(|np\.)?([^,)}]*+)""")
"""an entry of a dictionary as Python prints it: 'weight': 2, or 'weight': np.float64(2.0)"""


class _Columns(NamedTuple):
    """The meaning of an edge list's columns, and the rows below its header."""

    header: list[str]
    first: int
    second: int
    rows: list[Row]


def has_header(table: Grid) -> bool:
    """Return whether the table has a header such as "source, target", or pandas' default one."""
    return (_find_named_ends(table) or _find_default_header(table)) is not None


def has_dictionaries(table: Grid) -> bool:
    """Return whether rows end with the attributes of their edges, as networkx writes them."""
    return any(map(_dictionary, table.rows))


def _dictionary(row: Row) -> str:
    return row.cells[-1] if row.cells and row.cells[-1].startswith("{") else ""


def without_counts(table: Grid) -> Grid | None:
    """Return the edges below a first line that counts the workers, and perhaps the edges."""
    top, *rest = table.filled
    workers = {name(row.cell(column)) for row in rest for column in (0, 1)}
    counts = [cell for cell in top.cells if cell]
    if (
        not rest
        or not all(map(str.isdecimal, workers))
        or len({len(row.cells) for row in rest}) > 1
    ):
        return None
    is_count = counts == [str(len(workers))] and table.width <= 3
    are_counts = counts == [str(len(workers)), str(len(rest))] and workers.isdisjoint(counts)
    return replace(table, rows=rest) if is_count or are_counts else None


def has_names_at_ends(table: Grid) -> bool:
    """Return whether each row has names in the columns where an edge list has them."""
    columns = _find_columns(table)
    ends = columns.first, columns.second
    return all(is_name(row.cell(column)) for row in columns.rows for column in ends)


def is_plain_edge_list(table: Grid) -> bool:
    """Return whether the table is an edge list without self-loops, repeats or weights of 0."""
    try:
        graph = read_edge_list(table)
    except TopologyError, BadLine:
        return False
    repeats = any((b, a) in graph.edges for a, b in graph.edges)
    weights = [number(row.cell(2)) for row in table.filled]
    return not (graph.loops or repeats or 0 in weights)


def read_edge_list(table: Grid, latencies: Latencies | None = None) -> FileGraph:
    """Return the graph of a table with an edge in each row. Its numbers may be `latencies`."""
    header, first, second, rows = _find_columns(table)
    graph = FileGraph()
    keys = [
        each
        for k, each in enumerate(header[: table.width - has_dictionaries(table)])
        if k not in (first, second)
    ]
    keys += dict(ATTRIBUTE.findall(_dictionary(rows[0])))
    latency_key, latencies = find_column(keys, latencies)
    if latencies:
        graph.notes.append(latencies.note)
    if _may_be_default_header(table) and rows[0] is table.filled[0]:
        graph.notes.append(
            "the first row is read as an edge, but may be pandas' default header. To be sure, "
            'begin the file with the header "source,target"'
        )
    ignored: dict[str, None] = {}
    weighted = False
    unweighted = 0  # the first line without a weight
    for row in rows:
        cells = row.cells[:-1] if _dictionary(row) else row.cells
        a = row.cell(first)
        b = row.cell(second)
        wrong = [k for k in (first, second) if not is_name(row.cell(k))]
        wrong += [k for k in range(len(header), len(cells)) if cells[k]]
        if wrong:
            what = (
                f"has {row.cell(wrong[0])[:40]!r}, so the row is not an edge, and the table, of "
                f"{len(table.filled)} rows and {table.width} columns, is not a square matrix"
            )
            raise BadLine(row.line, what, FORMS, table.left + wrong[0] + 1)
        values = dict(zip(header, cells, strict=False))
        values.update(ATTRIBUTE.findall(_dictionary(row)))
        if latencies:
            values["round_trip_ms"] = values.pop(latency_key, "")
        attributes = _read_attributes(row, values)
        if latencies and "round_trip_ms" in attributes:
            attributes["round_trip_ms"] = latencies.round_trip_ms(attributes["round_trip_ms"])
        if "weight" in attributes or "rate" in attributes:
            weighted = True
        elif not _dictionary(row):
            unweighted = unweighted or row.line
        for key in values.keys() - {*KEYS, header[first], header[second], "", "unnamed: 0"}:
            if number(values[key]) is not None:
                ignored[key] = None
        graph.add_edge(row.line, name(a), name(b), attributes)
    if ignored and not weighted:
        graph.notes.append(
            f"all edges get the same rate, and {', '.join(sorted(ignored))} is ignored. To use "
            'numbers as relative rates, call them "weight"'
        )
    if weighted and unweighted:
        graph.notes.append(f"edges without a weight get 1 (first in line {unweighted})")
    return graph


def _read_attributes(row: Row, values: dict[str, str]) -> Attributes:
    """Return those of an edge's `values` that a topology knows, as numbers."""
    if _dictionary(row) and "}" not in _dictionary(row):
        raise TopologyError(f"line {row.line} has no closing brace", remedy="complete the line")
    attributes: Attributes = {}
    for key in KEYS:
        cell = values.get(key, "").strip(" '\"_")  # numpy prints np.True_
        if not cell:
            continue
        value = number(cell)
        if value is None or value < 0:
            remedy = "correct it, or put names in quotes if they have spaces or commas"
            raise BadLine(
                row.line, f"has {cell!r}, which is not a number of 0 or more", remedy, key
            )
        attributes[key] = bool(value) if key == "relayed" else value
    return attributes


def _find_columns(table: Grid) -> _Columns:
    """Return the columns that the header names; without one: two workers and a weight."""
    named = _find_named_ends(table) or _find_default_header(table)
    if named is not None:
        return named
    top, *rest = table.filled
    if _dictionary(top):
        return _Columns(["source", "target"], 0, 1, table.filled)
    first = 0 if top.cell(0) else 1  # pandas leaves the header of its index blank
    if rest and len(top.cells) > first + 1 and all(map(HEADING.fullmatch, top.cells[first:])):
        above_numbers = not any(is_word(row.cell(k)) for row in rest for k in (first, first + 1))
        above_weights = bool(top.cell(first + 2)) and number(rest[0].cell(first + 2)) is not None
        if (above_numbers or above_weights) and len(top.cells) <= first + 3:
            return _Columns([cell.lower() for cell in top.cells], first, first + 1, rest)
    return _Columns(["source", "target", "weight"], 0, 1, table.filled)


def _may_be_default_header(table: Grid) -> bool:
    """Return whether the first row counts the columns, as that of a data frame without names."""
    top, *rest = table.filled
    return table.delimiter != " " and bool(rest) and top.cells in COUNTED


def _find_default_header(table: Grid) -> _Columns | None:
    """Return the columns if the first row counts them, and cannot be an edge."""
    top, *rest = table.filled
    header = ["source", "target", "weight"]
    if not top.cell(0) and top.cells[1:] in COUNTED:
        has_index = [row.cell(0) for row in rest] == [*map(str, range(len(rest)))]
        return _Columns(["", *header], 1, 2, rest) if rest and has_index else None
    if not _may_be_default_header(table) or len(rest) <= table.width:  # it may be a matrix
        return None
    edges = {(name(row.cell(0)), name(row.cell(1))) for row in rest}
    is_apart = {"0", "1"}.isdisjoint(end for edge in edges for end in edge)
    return _Columns(header, 0, 1, rest) if is_apart or ("0", "1") in edges else None


def _find_named_ends(table: Grid) -> _Columns | None:
    """Return the columns if the first row or the comment above it has a pair of `ENDS`."""
    top, *rest = table.filled
    for cells, rows in ((top.cells, rest), (table.comment, table.filled)):
        header = [cell.lower() for cell in cells]
        for a, b in ENDS:
            if a not in header or b not in header or len(header) != table.width:
                continue
            ends = header.index(a), header.index(b)
            workers = {row.cell(column).lower() for row in rows for column in ends}
            if rows and workers.isdisjoint((a, b)):  # otherwise these are names of workers
                return _Columns(header, *ends, rows)
    return None


def read_adjacency_list(table: Grid) -> FileGraph:
    """Return the graph of a table whose rows have a worker, and then its neighbours."""
    graph = FileGraph(dict.fromkeys(name(row.cells[0]) for row in table.filled))
    for row in table.filled:
        worker, *neighbours = (name(cell) for cell in row.cells if cell)
        if _dictionary(row) or not all(map(is_name, [row.cells[0], *neighbours])):
            raise TopologyError(
                f"line {row.line} is not a worker followed by its neighbours",
                remedy="write a graph with weights as an edge list",
            )
        for neighbour in neighbours:
            if neighbour not in graph.workers:
                raise TopologyError(
                    f"line {row.line}: the neighbour {neighbour!r} has no line of its own",
                    remedy="add one, or separate names by commas if they have spaces",
                )
            graph.add_edge(row.line, worker, neighbour, {})
    return graph
