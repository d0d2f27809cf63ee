"""Turn the map of a network, as the Topology Zoo has them, into a simple graph with names."""

from __future__ import annotations

import re
import string
import warnings
from collections import Counter
from typing import TYPE_CHECKING, Any

from decent.compat.topology import UNITS as FORMAT_1
from decent.errors import InputWarning
from decent.inputs.tables.units import unit_in
from decent.inputs.tables.values import number
from decent.topology.tables.latencies import Latencies, find_column

if TYPE_CHECKING:
    import networkx

SUMMED = "weight", "rate", "bandwidth_mbps"


def parse_gml(text: str) -> networkx.Graph:
    """Return the graph in a GML text. Many files have parallel links without declaring them."""
    import networkx

    declared = re.sub(r"\bgraph\s*\[", r"\g<0> multigraph 1 ", text, count=1)
    return networkx.parse_gml(declared, label=None)


def with_round_trips(graph: networkx.Graph, of_file: Latencies | None) -> networkx.Graph:
    """Return `graph` with "round_trip_ms" in place of an attribute such as "latency"."""
    keys = dict.fromkeys(str(key) for *_, link in graph.edges(data=True) for key in link)
    key, latencies = find_column([*keys], of_file)
    if latencies is None or keys.keys() & FORMAT_1:  # whose upgrade knows their meaning
        return graph
    converted = graph.copy()
    for a, b, link in converted.edges(data=True):
        written = str(link.pop(key, ""))
        digits = written.rstrip(string.ascii_letters + "μµ")
        value = number(digits.strip())
        if value is None:
            message = f"the attribute {key!r} is ignored, because {a}–{b} has no number for it"
            warnings.warn(message, InputWarning, stacklevel=1)
            return graph
        latencies = latencies._replace(unit=unit_in(written) or latencies.unit)  # as in "50 ms"
        link["round_trip_ms"] = latencies.round_trip_ms(value)
    warnings.warn(f"{key}: {latencies.note}", InputWarning, stacklevel=1)
    return converted


def simplified(graph: networkx.Graph) -> networkx.Graph:
    """Return an undirected `graph` without loops and parallel links, and with labels as names."""
    import networkx

    simple = networkx.Graph()
    simple.graph.update(graph.graph)
    simple.add_nodes_from(graph.nodes(data=True))
    networkx.set_node_attributes(simple, _names_from_labels(graph), "name")
    for a, b, link in graph.edges(data=True):
        if a != b:
            simple.add_edges_from([(a, b, _joined(simple.get_edge_data(a, b, {}), link))])
    if fewer := graph.number_of_edges() - simple.number_of_edges():
        warnings.warn(
            f"{fewer} of the graph's {graph.number_of_edges()} links are loops, which are ignored, "
            "or parallel to another, with which they become one edge",
            InputWarning,
            stacklevel=1,
        )
    return simple


def _joined(one: dict[str, Any], other: dict[str, Any]) -> dict[str, Any]:
    """Return the attributes of two parallel links together."""
    both = one.keys() & other.keys()
    link = other | one | {key: one[key] + other[key] for key in SUMMED if key in both}
    if "round_trip_ms" in both:
        link["round_trip_ms"] = min(one["round_trip_ms"], other["round_trip_ms"])
    return link


def _names_from_labels(graph: networkx.Graph) -> dict[Any, str]:
    """Return the nodes' labels, unless they have names. Equal labels get the id of their node."""
    labels = {node: str(each.get("label", node)).strip() for node, each in graph.nodes(data=True)}
    has_names = any("name" in each for each in graph.nodes.values())
    if has_names or all(label == str(node) for node, label in labels.items()):
        return {}
    counts = Counter(labels.values())
    return {
        node: label if label and counts[label] == 1 else f"{label} ({node})".strip()
        for node, label in labels.items()
    }
