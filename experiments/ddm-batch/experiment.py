"""Divide one batch among 1 to 16 experts, and vary the batch of sixteen experts.

All ensembles use the same number of samples, so smaller batches mean more steps.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import flows
import stacked

from decent.dev.reproduce import Progress, style

Figures = dict[str, Any]


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    given = {**settings, "contenders": _contenders(settings)}
    runs, evaluator, rates = stacked.run_seeds(given, flows.compare_with_dense, progress)
    ensembles = flows.summarise_seeds(runs)
    rows = flows.as_table(ensembles, "experts × batch")
    return {
        "accuracy": evaluator.accuracy, "floor": evaluator.floor, "ensembles": ensembles,
        "rates": rates,
        "batches": settings["batches"],
        "table": [{**row, "learning rate": stacked.best_rate(rates[row["experts × batch"]])}
                  for row in rows],
    }  # fmt: skip


def _contenders(settings: Figures) -> Figures:
    """Return the settings for each number of experts and batch size."""
    common = settings["common"]
    contenders: Figures = {}
    for count, size in settings["batches"]:
        method = "features" if count > 1 else "random"
        steps = settings["seen"] // (count * size)
        contenders[f"{count} × {size}"] = {
            "partition": {**common["partition"], "experts": count, "method": method},
            "expert": {**common["expert"], "batch_size": size, "steps": steps},
        }
    return contenders


def plot(figures: Figures, folder: Path) -> None:
    figure, (left, right) = style.panels(2, width=4.8)
    losses = {tuple(each): row["loss"]["mean"]
              for each, row in zip(figures["batches"], figures["table"], strict=True)}  # fmt: skip
    _, whole = figures["batches"][0]
    most = max(count for count, _ in losses)
    divided = {count: loss for (count, size), loss in losses.items() if count * size == whole}
    style.line(left, list(divided), list(divided.values()), f"a batch of {whole}, divided")
    for count, size in sorted(losses):
        if count == most:
            own = figures["rates"][f"{count} × {size}"]
            style.line(right, [float(lr) for lr in own], list(own.values()), f"batch {size}")
            if count * size != whole:
                style.line(left, [count], [losses[count, size]], f"batch {size} each")
    style.finish(left, x="experts", y="loss", log="x", ticks=list(divided))
    title = f"{most} experts, each on its own part"
    style.finish(right, x="learning rate", y="held-out loss", log="x", title=title,
                 ticks=[float(lr) for lr in own])  # fmt: skip
    style.save(figure, folder / "batches.svg")
