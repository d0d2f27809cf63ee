"""Compare the slopes of DADAO and MSDA per gradient and per message, on stars of growing size."""

import math
from pathlib import Path
from typing import Any

import convex
import plots

from decent.observe import style
from decent.simulation.rounds import MSDA
from decent.tasks.ridge import Ridge
from decent.topology import family
from experiments.tools.reproduce import Progress

Figures = dict[str, Any]
CLAIMED = 14.0
"""the ratio of the slopes per gradient in the paper"""


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    task = Ridge()
    rows = []
    curves = []
    sizes = settings["workers"]
    for k, n in enumerate(sizes):
        progress(f"star of {n}", sum(sizes[:k]) / sum(sizes))
        row, curve = _case(task, n, settings)
        rows.append(row)
        curves.append(curve)
    by_gradient = [row["MSDA / DADAO"] for row in rows]
    by_message = [row["per message, DADAO / MSDA"] for row in rows]
    exponent = convex.fitted_exponent(sizes, by_message)
    return {
        "gradient_ratio": {"least": min(by_gradient), "most": max(by_gradient)},
        "message_exponent": exponent,
        "ahead_from": _crossing(sizes, by_message, exponent),
        "largest": {"n": sizes[-1], "message_ratio": by_message[-1]},
        "table": rows,
        "curves": curves,
    }


def _case(task: Ridge, n: int, settings: dict[str, Any]) -> tuple[Figures, Figures]:
    objective = task.objective(n)
    star = family("star", n)
    budget = {"target": settings["target"], "limit": settings["limit"]}
    dadao = convex.dadao(
        objective, star, **budget, replicas=settings["replicas"], seed=settings["seed"]
    )
    msda = convex.rounds(objective, star, MSDA(), **budget)
    row = {
        "n": n,
        "slope, DADAO": dadao.slope(),
        "slope, MSDA": msda.slope(),
        "MSDA / DADAO": msda.slope() / dadao.slope(),
        "per message, DADAO / MSDA": dadao.slope("messages") / msda.slope("messages"),
        "√n / 14": math.sqrt(n) / CLAIMED,
        "messages, DADAO": dadao.spent("messages"),
        "messages, MSDA": msda.spent("messages"),
    }
    return row, {"n": n, "dadao": dadao.sampled(60), "msda": msda.sampled(60)}


def _crossing(sizes: list[int], ratios: list[float], exponent: float) -> float:
    """Return the n at which the fitted power law is 1."""
    total = sum(math.log(r) - exponent * math.log(n) for n, r in zip(sizes, ratios, strict=True))
    return math.exp(-total / len(sizes) / exponent)


def plot(figures: Figures, folder: Path) -> None:
    figure, (left, right) = style.panels(2)
    rows = figures["table"]
    sizes = [row["n"] for row in rows]
    plots.line(left, sizes, [1 / row["MSDA / DADAO"] for row in rows], "per gradient")
    plots.line(left, sizes, [row["per message, DADAO / MSDA"] for row in rows], "per message")
    plots.guide(left, sizes, [1 / CLAIMED] * len(sizes), "1/14 and √n/14")
    plots.guide(left, sizes, [row["√n / 14"] for row in rows])
    left.axhline(1, color=style.BLACK, linewidth=0.8)
    plots.finish(left, x="workers", y="slope of DADAO / slope of MSDA", log="xy", ticks=sizes)
    for label in ("DADAO", "MSDA"):
        plots.line(right, sizes, [row[f"messages, {label}"] for row in rows], label)
    plots.finish(right, x="workers", y="messages to 1e-6", log="xy", ticks=sizes)
    style.save(figure, folder / "slopes.svg")
    _plot_errors(figures, folder)


def _plot_errors(figures: Figures, folder: Path) -> None:
    """Draw the errors on the smallest and the largest star."""
    figure, grid = style.panels(2)
    for axes, case in zip(grid, (figures["curves"][0], figures["curves"][-1]), strict=True):
        for label, name in (("DADAO", "dadao"), ("MSDA", "msda")):
            curve = case[name]
            axes.plot(curve["messages"], curve["error"], label=label)
        axes.set_xlim(left=0)
        plots.finish(axes, x="messages", y="error", title=f"star of {case['n']:,}", log="y")
    style.save(figure, folder / "errors.svg")
