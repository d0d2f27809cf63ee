"""Upgrade old topologies, whether from TOML, GraphML, node-link JSON or networkx.

Format 1 gave the links of graphs, but not of TOML files, as one way in seconds and bits per second.
"""

from typing import Any

UNITS = {"latency_s": ("round_trip_ms", 2000.0), "bandwidth_bps": ("bandwidth_mbps", 1e-6)}
"""an edge's attribute in format 1 → the present one, and its factor"""


def from_1(data: dict[str, Any]) -> dict[str, Any]:
    """Upgrade from format 1: convert links to round trips in ms and bandwidths in Mbit/s."""
    edges = data.get("edge")
    if not isinstance(edges, list):
        return data
    return data | {"edge": [_upgrade_edge(each) for each in edges]}


def _upgrade_edge(attributes: Any) -> Any:
    if not isinstance(attributes, dict):
        return attributes
    edge = dict(attributes)
    for old, (new, factor) in UNITS.items():
        value = edge.pop(old, None)
        if isinstance(value, (int, float)):
            edge.setdefault(new, value * factor)
    return edge
