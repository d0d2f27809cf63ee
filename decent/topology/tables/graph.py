"""Collect the workers and edges that a file lists, and number the workers."""

from __future__ import annotations

import re
import unicodedata
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from decent.errors import TopologyError
from decent.inputs.tables.values import GAPS, number

if TYPE_CHECKING:
    import networkx

FORMS = (
    "write two names and an optional weight on each line, or a square matrix; the name of an "
    "adjacency list has to end in .adjlist"
)
Attributes = dict[str, float | bool]
"""the weight of an edge and the properties of its link, by their keys in topology files"""
NUMBERED = re.compile(r"[-\d(), ]+")
"""a name that is a whole number or a tuple of such"""


def is_name(cell: str) -> bool:
    """Return whether a cell can name a worker: it is neither blank nor a fraction."""
    value = number(cell)
    return bool(cell) if value is None else value.is_integer()


def name(cell: str) -> str:
    """Return the name in a cell, so that 1, 1.0 and 1e+00 are the same worker."""
    value = number(cell)
    if value is None or not value.is_integer() or cell.isalpha():
        return cell
    return str(int(cell) if cell.isdecimal() else int(value))


@dataclass
class FileGraph:
    """The workers and edges of a file, by name and in its order."""

    workers: dict[str, None] = field(default_factory=dict)
    edges: dict[tuple[str, str], Attributes] = field(default_factory=dict)
    loops: list[str] = field(default_factory=list)
    """workers that the file connects to themselves"""
    notes: list[str] = field(default_factory=list)
    """what the user should know about how the file was read"""

    def add_edge(self, line: int, a: str, b: str, attributes: Attributes) -> None:
        """Add the edge in a line. It may be listed once in each direction, with the same values."""
        self.workers[a] = None
        self.workers[b] = None
        back = self.edges.get((b, a), {})
        if "round_trip_ms" in back and "round_trip_ms" in attributes:  # measurements differ
            back["round_trip_ms"] = (back["round_trip_ms"] + attributes["round_trip_ms"]) / 2
            attributes = attributes | {"round_trip_ms": back["round_trip_ms"]}
        if a == b:
            self.loops.append(a)
        elif (a, b) in self.edges:
            raise TopologyError(
                f"line {line}: the edge {a}–{b} is given twice",
                remedy="list it once, with the sum of its weights",
            )
        elif self.edges.get((b, a), attributes) != attributes:
            raise TopologyError(
                f"line {line}: the edges {a}–{b} and {b}–{a} differ, but exchanges go both ways",
                remedy="list the edge once",
            )
        else:
            self.edges[a, b] = attributes

    def all_notes(self) -> list[str]:
        """Return the notes, with those on self-loops, and on names that may be mistakes."""
        notes = [*self.notes]
        if self.loops:
            more = f" and {len(self.loops) - 1} more" if len(self.loops) > 1 else ""
            notes.append(
                f"self-loops, or a matrix's diagonal, are ignored (worker {self.loops[0]}{more}): "
                "weights are relative rates of exchanges between two workers"
            )
        words = [name for name in self.workers if not NUMBERED.fullmatch(name)]
        if odd := [name for name in words if name in GAPS or 2 * len(words) < len(self.workers)]:
            notes.append(f"{odd[0]!r} is read as the name of a worker, but is unlike the others")
        spellings: dict[str, str] = {}
        for name in self.workers:
            plain = unicodedata.normalize("NFKC", name).casefold().strip(" .,;:!?'")
            other = spellings.setdefault(plain, name)
            if other != name:
                notes.append(f"{other!r} and {name!r} are two workers. For one, spell them alike")
                break
        return notes

    def to_networkx(self) -> networkx.Graph:
        """Return the graph. Numbers and tuples are sorted; words keep the order of the file."""
        import networkx

        names = [*self.workers]
        if all(map(NUMBERED.fullmatch, names)):
            names.sort(key=lambda name: [*map(int, re.findall(r"-?\d+", name))])
        graph = networkx.Graph()
        graph.add_nodes_from(names)
        graph.add_edges_from((a, b, attributes) for (a, b), attributes in self.edges.items())
        return graph
