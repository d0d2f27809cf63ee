"""Count the messages that DADAO needs for an error of 1e-6, on rings and grids of growing size.

χ₁ and χ₂ are those of a graph with one exchange per unit of time in total, and equal rates on all
edges. A larger graph has the functions f_i of the smaller ones and more. μ and L are always those
of the largest graph.
"""

import math
from pathlib import Path
from typing import Any

import convex
import plots

from decent.observe import style
from decent.tasks.ridge import Ridge
from decent.topology import family
from experiments.tools.reproduce import Progress

Figures = dict[str, Any]


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    cases = [(name, n) for name, sizes in settings["workers"].items() for n in sizes]
    task = Ridge()
    work = [n for _, n in cases]
    largest = task.objective(max(work))
    curvature = largest.mu, largest.L
    rows = []
    for k, (name, n) in enumerate(cases):
        progress(f"{name} of {n}", sum(work[:k]) / sum(work))
        rows.append(_case(task, name, n, curvature, settings))
    times = [row["time"] for row in rows]
    return {
        "mu": curvature[0],
        "L": curvature[1],
        "exponent": _exponent(rows, "√(χ₁χ₂)"),
        "graphs": {name: _exponents(rows, name) for name in settings["workers"]},
        "time": {
            "spread": max(times) / min(times),
            "bound": _theorem_time(*curvature, settings["target"]),
            "rate": sum(row["messages"] for row in rows)
            / sum(row["rate"] * row["time"] for row in rows),
        },
        "table": rows,
    }


def _case(
    task: Ridge, name: str, n: int, curvature: tuple[float, float], settings: dict[str, Any]
) -> Figures:
    graph = family(name, n)
    replicas = max(2, settings["rows"] // n)
    track = convex.dadao(
        task.objective(n), graph, target=settings["target"] / 10, limit=settings["limit"],
        replicas=replicas, seed=settings["seed"], curvature=curvature,
    )  # fmt: skip
    rate = convex.designed_exchanges(graph)
    return {
        "graph": name,
        "n": n,
        "√(χ₁χ₂)": rate / math.sqrt(2),
        "rate": rate,
        "time": track.spent("gradients", settings["target"]),
        "messages": track.spent("messages", settings["target"]),
        "replicas": replicas,
    }


def _exponents(rows: list[Figures], name: str) -> Figures:
    own = [row for row in rows if row["graph"] == name]
    return {"over_chi": _exponent(own, "√(χ₁χ₂)"), "over_n": _exponent(own, "n")}


def _exponent(rows: list[Figures], over: str) -> float:
    return convex.fitted_exponent([row[over] for row in rows], [row["messages"] for row in rows])


def _theorem_time(mu: float, L: float, target: float) -> float:
    """Return the time that the theorem allows: 4 (1 + κ + κ²) e^(−rt) = target, with κ = L/μ."""
    kappa = L / mu
    return math.log(4 * (1 + kappa + kappa**2) / target) / convex.theorem_rate(mu, L)


def plot(figures: Figures, folder: Path) -> None:
    figure, (left, right) = style.panels(2)
    rows = figures["table"]
    for name in figures["graphs"]:
        own = [row for row in rows if row["graph"] == name]
        messages = [row["messages"] for row in own]
        plots.line(left, [row["√(χ₁χ₂)"] for row in own], messages, f"{name}s")
        plots.line(right, [row["n"] for row in own], messages, f"{name}s")
    ends = [min(row["√(χ₁χ₂)"] for row in rows), max(row["√(χ₁χ₂)"] for row in rows)]
    bound = [math.sqrt(2) * x * figures["time"]["bound"] for x in ends]
    plots.guide(left, ends, bound, "the theorem's bound")
    plots.finish(left, x="√(χ₁χ₂)", y="messages to 1e-6", log="xy")
    sizes = [row["n"] for row in rows if row["graph"] == rows[0]["graph"]]
    plots.finish(right, x="workers", y="messages to 1e-6", log="xy", ticks=sizes)
    style.save(figure, folder / "messages.svg")
