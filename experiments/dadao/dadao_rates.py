"""Compare DADAO with equal rates on all edges, and with rates that minimise √(χ₁χ₂).

This needs the extra `rates` (cvxpy and clarabel). Graphs are families of decent, and "bridged": two
cliques joined by three edges without common workers.
"""

import math
from itertools import combinations
from pathlib import Path
from typing import Any

import convex
import plots

from decent.observe import style
from decent.tasks.ridge import Ridge
from decent.topology import Topology, family
from decent.topology.optimize import optimize
from experiments.tools.reproduce import Progress

Figures = dict[str, Any]


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    graphs = settings["graphs"]
    halves = settings["halves"]
    parts = len(graphs) + len(halves)
    rows = []
    for k, name in enumerate(graphs):
        progress(name.replace("_", " "), k / parts)
        rows.append(_case(name, settings))
    barbells = []
    for k, half in enumerate(halves):
        progress(f"barbell of two {half}", (len(graphs) + k) / parts)
        barbells.append(_barbell(half))
    gains = [row["gain in messages"] for row in rows]
    agreements = [row["gain in messages"] / row["gain"] for row in rows]
    return {
        "barbell": {"gain": gains[graphs.index("barbell")]},
        "least": {"gain": min(gains), "agreement": min(agreements)},
        "most": {"gain": max(gains), "agreement": max(agreements)},
        "closed_form": max(abs(each["kept"] / each["closed"] - 1) for each in barbells),
        "table": rows,
        "barbells": barbells,
    }


def _case(name: str, settings: dict[str, Any]) -> Figures:
    graph = _graph(name, settings["workers"], settings["seed"])
    best = optimize(graph, total=1.0)
    uniform = _messages(best.uniform, settings)
    optimised = _messages(best.optimised, settings)
    return {
        "graph": name.replace("_", " "),
        "edges": len(graph.edges),
        "left out": len(best.dropped),
        "rate, uniform": convex.designed_exchanges(best.uniform),
        "rate, best": convex.designed_exchanges(best.optimised),
        "gain": best.gain,
        "messages, uniform": uniform,
        "messages, best": optimised,
        "gain in messages": uniform / optimised,
    }


def _messages(topology: Topology, settings: dict[str, Any]) -> float:
    """Return the number of messages until the error stays below the target."""
    target = settings["target"]
    curve = convex.dadao(
        Ridge().objective(topology.n), topology, target=target / 10, limit=settings["limit"],
        replicas=settings["replicas"], seed=settings["seed"],
    )  # fmt: skip
    return curve.spent("messages", target)


def _graph(name: str, n: int, seed: int) -> Topology:
    if name != "bridged":
        return family(name, n, seed=seed)
    half = n // 2
    cliques = [*combinations(range(half), 2), *combinations(range(half, n), 2)]
    bridges = [(i, i + half) for i in range(0, half, -(-half // 3))]
    return Topology.from_edges(n, [*cliques, *bridges], family="bridged")


def _barbell(half: int) -> Figures:
    """Return √(2χ₁χ₂) of two cliques joined by an edge, the bridge, for different rates.

        uniform    equal rates
        best       optimised, also by removing edges
        kept       optimised with all edges
        closed     the same in closed form (Lemma 8 of the paper)
        stars      optimised on the bridge and the edges at its ends

    `bridge` is the share of the exchanges on the bridge, for the best rates.
    """
    graph = family("barbell", 2 * half)
    best = optimize(graph, total=1.0)
    kept = optimize(graph, total=1.0, prune=False)
    return {
        "n": 2 * half,
        "uniform": convex.designed_exchanges(best.uniform),
        "best": convex.designed_exchanges(best.optimised),
        "kept": convex.designed_exchanges(kept.optimised),
        "bridge": _share(best.optimised, (half - 1, half)),
        "closed": convex.designed_exchanges(_closed_form(graph, half)),
        "stars": convex.designed_exchanges(optimize(_stars(half), total=1.0).optimised),
    }


def _share(graph: Topology, edge: tuple[int, int]) -> float:
    """Return the share of all exchanges that are on this edge."""
    return graph.rates[graph.edge_index[edge]] / sum(graph.rates)


def _closed_form(graph: Topology, n: int) -> Topology:
    """Return the rates of Lemma 8 for two cliques of n: c on the bridge, b between an end of the
    bridge and its clique, and a on all other edges."""
    c = (4 - n + math.sqrt(2 * n * (n - 1))) / (2 * (8 + n))
    b = c / (n - 2) * (math.sqrt(2 * (n - 1) / n) - 2 / n)
    a = (1 - c - 2 * b * (n - 1)) / ((n - 1) * (n - 2))
    by_ends = {0: a, 1: b, 2: c}
    ends = {n - 1, n}
    return graph.with_rates([by_ends[len(ends & set(edge))] for edge in graph.edges])


def _stars(half: int) -> Topology:
    """Return a barbell with only the bridge and the edges at its ends."""
    graph = family("barbell", 2 * half)
    edges = [edge for edge in graph.edges if {half - 1, half} & set(edge)]
    return Topology.from_edges(2 * half, edges)


def plot(figures: Figures, folder: Path) -> None:
    figure, (left, right) = style.panels(2)
    rows = figures["table"]
    positions = range(len(rows))
    for k, (key, label) in enumerate((("uniform", "uniform"), ("best", "optimised"))):
        messages = [row[f"messages, {key}"] for row in rows]
        left.bar([x + (k - 0.5) * 0.36 for x in positions], messages, 0.34, label=label)
    left.set_xticks(list(positions), [row["graph"].replace(" ", "\n") for row in rows])
    plots.finish(left, x="", y="messages to 1e-6")
    left.grid(visible=False, axis="x")
    sizes = [each["n"] for each in figures["barbells"]]
    for key, label in (("uniform", "uniform"), ("best", "optimised"), ("kept", "all edges kept")):
        plots.line(right, sizes, [each[key] for each in figures["barbells"]], label)
    stars = [each["stars"] for each in figures["barbells"]]
    plots.guide(right, sizes, stars, "two stars")
    plots.finish(
        right, x="workers of a barbell", y="exchanges per unit of time", log="xy", ticks=sizes
    )
    marks = [20, 50, 100, 200]
    right.set_yticks(marks, [str(mark) for mark in marks])
    style.save(figure, folder / "rates.svg")
