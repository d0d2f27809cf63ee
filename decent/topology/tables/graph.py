"""Collect the workers and edges that a file lists, and number the workers."""

from __future__ import annotations

import re
import unicodedata
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from decent.errors import TopologyError

if TYPE_CHECKING:
    import networkx

Attributes = dict[str, float | bool]
"""the weight of an edge and the properties of its link, by their keys in topology files"""
NUMBERED = re.compile(r"[-\d(), ]+")
"""a name that is a whole number or a tuple of such"""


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
        """Return the notes, with one on self-loops and one on names that look alike."""
        notes = [*self.notes]
        if self.loops:
            more = f" and {len(self.loops) - 1} more" if len(self.loops) > 1 else ""
            notes.append(
                f"self-loops, or a matrix's diagonal, are ignored (worker {self.loops[0]}{more}): "
                "weights are relative rates of exchanges between two workers"
            )
        spellings: dict[str, str] = {}
        for name in self.workers:
            other = spellings.setdefault(unicodedata.normalize("NFKC", name).casefold(), name)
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
