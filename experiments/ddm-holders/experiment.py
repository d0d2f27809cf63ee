"""Draw pairs of a digit and a colour that nobody holds, with experts of ten people.

The people train alone, or exchange a few models: during the whole training, or only in its first
part, which gives their experts a shared base. A model that one machine trains on the images of all
is the reference. All have the same training FLOPs.
"""

from pathlib import Path
from statistics import fmean
from typing import Any

import merges
import people
import plots
import torch

from decent.experts.output import picture_grid
from decent.observe import style
from experiments.tools.reproduce import Progress

Figures = dict[str, Any]
PICTURES = Path("runs/ddm-holders")
MEASURES = ("held, %", "not held, %", "distance, held", "distance, not held")


def measure(settings: Figures, progress: Progress) -> Figures:
    found = merges.tune_and_run(settings, progress, people.run)
    rows: dict[str, list[Figures]] = {}
    for name, (_, results) in found.items():
        for result in results:
            for model, measured in result["models"].items():
                title = f"{name}, merged" if model == "merged" else name
                rows.setdefault(title, []).append(measured | {"sent": result["sent"]})
    means = {
        name: {key: fmean(each[key] for each in own) for key in (*MEASURES, "sent")}
        for name, own in rows.items()
    }
    return {
        "models": means,
        "pictures": str(_save_pictures({name: own[0]["grid"] for name, own in rows.items()})),
        "table": [
            {"model": name}
            | {key: merges.format_estimate([each[key] for each in rows[name]]) for key in MEASURES}
            | {"models sent": round(mean["sent"], 1)}
            for name, mean in means.items()
        ],
    }  # fmt: skip


def _save_pictures(grids: dict[str, list[Any]]) -> Path:
    """Write an image of each pair, by the people's experts and by the one machine. Return the
    folder."""
    PICTURES.mkdir(parents=True, exist_ok=True)
    for name, grid in grids.items():
        if not name.endswith("merged"):
            file = PICTURES / f"{name.replace(', ', '-').replace(' ', '-')}.png"
            picture_grid.save(torch.tensor(grid), file, 10)
    return PICTURES


def plot(figures: Figures, folder: Path) -> None:
    for picture in sorted(Path(figures["pictures"]).glob("*.png")):
        (folder / picture.name).write_bytes(picture.read_bytes())
    figure, axes = style.panels(1, width=6.4)
    rows = figures["models"]
    axes.barh([*rows], [each["not held, %"] for each in rows.values()], color=style.GREY)
    plots.finish(axes, x="pairs that nobody holds: drawn right, %", y="")
    style.save(figure, folder / "not-held.svg")
