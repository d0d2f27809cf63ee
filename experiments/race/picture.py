"""Draw the race: a panel for each job and number of machines, and a bar for each contender."""

from __future__ import annotations

from itertools import product
from pathlib import Path
from typing import Any

from race.cells import NAMES
from race.standings import Figures

from decent.dev.reproduce import style

TITLES = {
    "large-gpt": "GPT, 10 million parameters",
    "resnet-50": "ResNet-50, scale model",
    "bert": "BERT, scale model",
    "lora": "LoRA, scale model",
}
COLOURS = {
    "decent": style.VERMILION,
    "ddp": "#BBBBBB",
    "fp16": style.GREY,
    "powersgd": style.SKY,
    "local": style.BLUE,
}
BAR_WIDTH = 0.16


def plot(figures: Figures, folder: Path) -> None:
    from matplotlib.patches import Patch

    cells = [cell for cell in figures["cells"].values() if cell["job"] in TITLES]
    jobs = list(dict.fromkeys(cell["job"] for cell in cells))
    counts = sorted({cell["machines"] for cell in cells})
    figure, _ = style.panels(len(jobs), len(counts), width=10 / len(jobs), height=2.6)
    for axes, (machines, job) in zip(figure.axes, product(counts, jobs), strict=True):
        row = [cell for cell in cells if cell["machines"] == machines]
        _draw_bars(axes, [cell for cell in row if cell["job"] == job])
        highest = max(cell.get(name, {}).get("sooner", 0) for cell in row for name in NAMES)
        axes.set_ylim(0, 1.12 * max(machines, highest))
        axes.set_yticks(range(machines + 1), [f"{tick}×" for tick in range(machines + 1)])
        axes.set(xlabel="uplink, Mbit/s", ylabel=f"{machines} machines")
        if machines == counts[0]:
            axes.set_title(TITLES[job], fontsize=10)
    handles = [Patch(color=COLOURS[name], label=label) for name, label in NAMES.items()]
    handles += figure.axes[0].lines
    figure.legend(handles=handles, loc="outside lower center", ncols=len(handles), fontsize=10)
    figure.suptitle("Speed-up to the same loss (higher is better)", fontweight="bold")
    style.save(figure, folder / "race.svg")


def _draw_bars(axes: Any, cells: list[Figures]) -> None:
    for position, cell in enumerate(cells):
        for offset, name in enumerate(NAMES, start=-(len(NAMES) // 2)):
            x = position + offset * BAR_WIDTH
            if name not in cell:
                axes.text(x, 0.05, "not run", rotation=90, ha="center", color=COLOURS[name], size=7)
                continue
            bar = axes.bar(x, cell[name]["sooner"], BAR_WIDTH, color=COLOURS[name])
            if name == "decent":
                axes.bar_label(bar, fmt="%.1f", color=COLOURS[name], fontweight="bold", padding=1)
    axes.axhline(1, color=style.BLACK, linestyle="--", linewidth=0.9, label="one machine")
    axes.set_xticks(range(len(cells)), [f"{cell['mbps']:,g}" for cell in cells])
    axes.set_xlim(-0.6, len(cells) - 0.5)
    axes.grid(visible=False, axis="x")
