"""Compare experts on clusters of characters, and on random parts, with one dense model at equal
training FLOPs, as `ddm-partition` does on Fashion-MNIST."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import flows
import glyphs
import stacked

from decent.dev.reproduce import Progress, style

Figures = dict[str, Any]


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    glyphs.write(Path(settings["common"]["data"]["source"]))
    runs, evaluator, rates = stacked.run_seeds(settings, flows.compare_with_dense, progress)
    parts = flows.summarise_seeds(runs)
    return {
        "accuracy": evaluator.accuracy, "floor": evaluator.floor, "parts": parts,
        "table": [{**row, "learning rate": stacked.best_rate(rates[row["parts"]])}
                  for row in flows.as_table(parts, "parts")],
    }  # fmt: skip


def plot(figures: Figures, folder: Path) -> None:
    figure, panels = style.panels(3, width=4.2)
    for axes, key in zip(panels, ("loss", "Fréchet distance, full", "ancestral"), strict=True):
        style.bars(axes, figures["table"], "parts", key, marked="dense")
    panels[0].set_xlim(left=1.1)
    style.save(figure, folder / "glyphs.svg")
