"""Render a topology for the terminal, or return it as a dictionary for programs. Also compare it
with its optimised rates.

Rates are exchanges per unit of time, χ₁ and χ₂ units of time, round trips milliseconds, and
bandwidths megabits per second. The unit of time is one local step.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from rich.console import Group, RenderableType
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from decent.observe.formatting import make_label_table, make_table
from decent.topology import (
    Edge,
    Optimum,
    Topology,
    capacity,
    exchanges_needed,
    recommended_rate,
)
from decent.topology.graph import LARGEST_CHI_2_WORK, LARGEST_SPECTRUM
from decent.topology.summary import MOST_FOR_CHI_2

MOST_RATES = 12
MOST_EDGES = 6
"""the most different rates, and edges of the same rate, that are listed"""
LARGEST_SKETCH = 32
"""the most workers whose matrix of rates is drawn"""
SHADES = "░▒▓█"
FIGURES = {
    "chi_1": "χ₁, slowest mode",
    "chi_2": "χ₂, largest resistance",
    "accelerated": "√(χ₁χ₂), accelerated",
    "exchanges_needed": "total rate for χ₁χ₂ = ½",
}
"""keys of `mixing_figures` → their labels"""


def mixing_figures(topology: Topology) -> dict[str, float]:
    """Return the constants, such as χ₁ and χ₂, that say how fast gossip mixes on a topology."""
    return {
        "chi_1": topology.chi_1,
        "chi_2": topology.chi_2,
        "accelerated": math.sqrt(topology.chi_1 * topology.chi_2),
        "exchanges_needed": exchanges_needed(topology),
    }


def is_chi_2_slow(topology: Topology) -> bool:
    """Return whether χ₂ may take minutes to compute."""
    return topology.n > MOST_FOR_CHI_2 and topology.n * len(topology.edges) > LARGEST_CHI_2_WORK


def render_topology(
    topology: Topology, parameters: float | None = None, step_s: float = 1.0
) -> RenderableType:
    """Render a topology's statistics and a drawing of its edges.

    With a number of `parameters`, also say how long an exchange of such a model takes.
    """
    rows = describe_topology(topology)
    if parameters is not None:
        taken_s, rate = exchange_times(topology, parameters, step_s)
        seconds = _format_range(taken_s)
        rows["duration of an exchange"] = f"{seconds} s, for {parameters:,.0f} parameters"
        rows["recommended rate"] = f"{rate:.2g} models sent per worker and step of {step_s:g} s"
    table = make_label_table(rows)
    drawing = draw_rate_matrix(topology)
    if not drawing:
        return table
    text = Text(drawing, style="cyan", no_wrap=True, overflow="crop")
    return Group(table, Padding(text, (1, 0, 0, 0)))


def exchange_times(
    topology: Topology, parameters: float, step_s: float
) -> tuple[list[float], float]:
    """Return each edge's seconds per exchange at the recommended exchange rate, and that rate."""
    rate = recommended_rate(topology, parameters, step_s)
    rates = topology.with_models_per_worker(rate).rates
    taken_s = capacity.exchange_times(topology, parameters, [each / step_s for each in rates])
    return taken_s, rate


def describe_topology(topology: Topology) -> dict[str, str]:
    """Return labels and values of everything that is known about the topology."""
    neighbours = [len(topology.neighbours(i)) for i in range(topology.n)]
    rows = {
        "family": topology.family,
        "workers": f"{topology.n}",
        "edges": f"{len(topology.edges)}",
        "neighbours of a worker": _format_range(neighbours),
        "exchanges on an edge": f"{_format_range(topology.rates)} per step",
        "models sent by a worker": f"{topology.models_per_worker():.4g} per step",
    }
    if topology.n > LARGEST_SPECTRUM:
        rows["χ₁ and χ₂"] = f"not computed for more than {LARGEST_SPECTRUM:,} workers"
    else:
        rows["spectral gap λ₂"] = f"{topology.spectral_gap:.4g}"
        rows[FIGURES["chi_1"]] = f"{topology.chi_1:.4g}"
        if is_chi_2_slow(topology):
            rows[FIGURES["chi_2"]] = "left out, since it is slow at this size; --json computes it"
        else:
            known = mixing_figures(topology)
            for key in ("chi_2", "accelerated"):
                rows[FIGURES[key]] = f"{known[key]:.4g}"
    if topology.links:
        bandwidths = [link.bandwidth_bps / 1e6 for link in topology.links if link.bandwidth_bps]
        round_trips = [2e3 * link.latency_s for link in topology.links]
        rows["round trip"] = f"{_format_range(round_trips)} ms"
        rows["bandwidth"] = f"{_format_range(bandwidths)} Mbit/s" if bandwidths else "unlimited"
        links = zip(topology.edges, topology.links, strict=True)
        if relayed := [edge for edge, link in links if link.relayed]:
            rows["through a relay"] = _list_edges(topology, relayed)
        if topology.relay_bps:
            rows["bandwidth of the relay"] = f"{topology.relay_bps / 1e6:.4g} Mbit/s"
    if topology.source:
        rows["source"] = topology.source
    return rows


def _list_edges(topology: Topology, edges: Sequence[Edge]) -> str:
    """Return the names of the first edges, and the number of the others."""
    text = ", ".join(f"{topology.name(i)}–{topology.name(j)}" for i, j in edges[:MOST_EDGES])
    if len(edges) > MOST_EDGES:
        text += f" and {len(edges) - MOST_EDGES} more"
    return text


def _format_range(values: Sequence[float]) -> str:
    """Return the smallest and the largest value, or the one value that all have."""
    low = f"{min(values, default=0):.4g}"
    high = f"{max(values, default=0):.4g}"
    return low if low == high else f"{low} to {high}"


def draw_rate_matrix(topology: Topology) -> str:
    """Return the matrix of rates as text, darker for a higher rate; empty if it is too large."""
    if topology.n > LARGEST_SKETCH:
        return ""
    fastest = max(topology.rates, default=0.0)
    width = max(len(topology.name(i)) for i in range(topology.n))
    lines = []
    for i in range(topology.n):
        cells = ["··"] * topology.n
        for j, rate in topology.neighbours(i).items():
            if rate > 0:
                cells[j] = SHADES[math.ceil(4 * rate / fastest) - 1] * 2
        cells[i] = "╲ "
        lines.append(f"{topology.name(i):>{width}}  {''.join(cells)}")
    if topology.edges:
        lines += ["", f"{'':>{width}}  ██ {fastest:.4g} exchanges per step"]
    return "\n".join(lines)


def as_dict(
    topology: Topology, parameters: float | None = None, step_s: float = 1.0
) -> dict[str, Any]:
    """Return a topology's statistics, workers and edges for JSON; rates are per local step."""
    computable = topology.n <= LARGEST_SPECTRUM  # of a larger one it may take hours
    found = {
        "family": topology.family,
        "n": topology.n,
        "chi_1": topology.chi_1 if computable else None,
        "chi_2": topology.chi_2 if computable else None,
        "spectral_gap": topology.spectral_gap if computable and topology.n > 1 else None,
        "models_per_step": topology.models_per_worker(),
        "workers": [topology.name(i) for i in range(topology.n)],
        "edges": [_edge_as_dict(topology, k, edge) for k, edge in enumerate(topology.edges)],
        "relay_mbps": topology.relay_bps and topology.relay_bps / 1e6,
        "source": topology.source,
    }
    if parameters is not None:
        taken_s, rate = exchange_times(topology, parameters, step_s)
        found["exchange_s"] = taken_s
        found["recommended_rate"] = rate
    return found


def _edge_as_dict(topology: Topology, k: int, edge: Edge) -> dict[str, Any]:
    known: dict[str, Any] = {"between": list(edge), "rate": topology.rates[k]}
    if topology.links:
        link = topology.links[k]
        known["round_trip_ms"] = 2e3 * link.latency_s
        known["bandwidth_mbps"] = link.bandwidth_bps and link.bandwidth_bps / 1e6
        known["relayed"] = link.relayed
    return known


def render_comparison(optimum: Optimum) -> RenderableType:
    """Render tables that compare a topology's uniform and optimised exchange rates."""
    equal = mixing_figures(optimum.uniform)
    best = mixing_figures(optimum.optimised)
    table = _borderless_table("", "equal rates", "optimised", "ratio")
    for key, label in FIGURES.items():
        ratio = equal[key] / best[key]
        table.add_row(label, f"{equal[key]:.4g}", f"{best[key]:.4g}", f"{ratio:.3g}")
    table.add_row("unused edges", "0", f"{len(optimum.dropped)} of {len(optimum.uniform.edges)}")
    return Group(table, Padding(_edges_by_rate_table(optimum.optimised), (1, 0, 0, 0)))


def _edges_by_rate_table(topology: Topology) -> Table:
    groups: dict[str, list[Edge]] = {}
    for edge, rate in zip(topology.edges, topology.rates, strict=True):
        groups.setdefault(f"{rate:.3g}", []).append(edge)
    table = _borderless_table("rate", "edges")
    table.columns[1].justify = "left"
    table.columns[1].no_wrap = False
    for shown in sorted(groups, key=float, reverse=True)[:MOST_RATES]:
        table.add_row(shown, _list_edges(topology, groups[shown]))
    if len(groups) > MOST_RATES:
        table.add_row("…", f"{len(groups) - MOST_RATES} lower rates", style="dim")
    return table


def _borderless_table(*headings: str) -> Table:
    table = make_table(*headings)
    table.box = None
    return table


def comparison_as_dict(optimum: Optimum) -> Mapping[str, Any]:
    """Return the comparison of uniform and optimised rates, and the new topology, for JSON."""
    return {
        "uniform": mixing_figures(optimum.uniform),
        "optimised": mixing_figures(optimum.optimised),
        "gain": optimum.gain,
        "total": math.fsum(optimum.optimised.rates),
        "dropped": [list(edge) for edge in optimum.dropped],
        "topology": as_dict(optimum.optimised),
    }
