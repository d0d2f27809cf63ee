"""Train small models with the default method, and compare their losses with one machine's."""

from collections.abc import Callable
from pathlib import Path
from statistics import fmean
from typing import Any

import msgspec
from trainings import Cell, loss_alone, loss_together

from decent.observe import style

SEEDS_ALONE = 6


def measure(settings: dict[str, Any], progress: Callable[[str, float], None]) -> dict[str, Any]:
    cells = msgspec.convert(settings["cells"], dict[str, Cell])
    ratios = {}
    table = []
    for name, cell in cells.items():
        progress(name, len(table) / len(cells))
        alone = fmean(loss_alone(cell, seed) for seed in range(SEEDS_ALONE))
        losses = [loss_together(cell, seed) for seed in range(cell.seeds)]
        ratios[name] = fmean(losses) / alone
        table.append(
            {
                "cell": name,
                "workers": cell.workers,
                "loss alone": f"{alone:.3f}",
                "loss for each seed": ", ".join(f"{loss:.3f}" for loss in losses),
                "ratio": f"{ratios[name]:.3f}",
            }
        )
    return {"ratio": ratios, "table": table}


def plot(figures: dict[str, Any], folder: Path) -> None:
    """Draw a bar for each cell that has not diverged."""
    changes = {name: 100 * (ratio - 1) for name, ratio in figures["ratio"].items() if ratio}
    figure, axes = style.panels(1, width=6.0, height=3.6)
    axes.bar_label(axes.barh([*changes], [*changes.values()]), fmt="%+.1f", padding=2)
    axes.invert_yaxis()
    axes.margins(x=0.15)
    axes.set_xlabel("loss next to one machine, % (lower is better)")
    style.save(figure, folder / "losses.svg")
