"""Compare class-conditional diffusion transformers on images: experts and a router, and one dense
model of the same size, at equal training FLOPs."""

from __future__ import annotations

from itertools import product
from pathlib import Path
from statistics import mean
from typing import Any

import flows
from torch import Tensor

from decent.dev.reproduce import Progress, style
from decent.experts.output import picture_grid

Figures = dict[str, Any]
DENSE = "dense"


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    runs, evaluator = flows.run_seeds(settings, _measure_seed, progress)
    models = flows.summarise_seeds([run["models"] for run in runs])
    times = [run["by_time"] for run in runs]
    return {
        "accuracy": evaluator.accuracy, "floor": evaluator.floor, "models": models,
        "by_time": {name: _means([each[name] for each in times]) for name in times[0]},
        "pictures": str(flows.CACHE / "pictures"),
        "table": flows.as_table(models, "model, guidance"),
    }  # fmt: skip


def _means(rows: list[list[float]]) -> list[float]:
    return [mean(column) for column in zip(*rows, strict=True)]


def _measure_seed(
    settings: Figures, trained: flows.Contenders, evaluator: flows.Evaluator, progress: Progress
) -> Figures:
    """Measure all models with each guidance scale. Losses are those without guidance."""
    models = {DENSE: flows.make_ensemble(trained[DENSE], "full")}
    models |= {
        name: flows.make_ensemble(trained["experts"], name) for name in settings["strategies"]
    }
    losses = {name: evaluator.paired(model) for name, model in models.items()}
    rows: dict[str, flows.Row] = {}
    points = list(product(models, settings["guidance"]))
    for i, (name, scale) in enumerate(points):
        progress(
            f"samples of {name}",
            flows.TRAINING_SHARE + (1 - flows.TRAINING_SHARE) * i / len(points),
        )
        drawn = evaluator.draw(models[name], settings["steps"], guidance=scale)
        _save_pictures(
            drawn.x, settings["rows"], evaluator.data.classes, f"{name.partition(':')[0]}-{scale:g}"
        )
        difference = (losses[name] - losses[DENSE]).mean().item()
        rows[f"{name}, {scale:g}"] = {
            "loss": losses[name].mean().item() if scale == 1 else None,
            "loss − dense": difference if scale == 1 else None,
            "experts per evaluation": drawn.experts, "Fréchet distance": drawn.frechet,
            "right class": drawn.right_class,
            "training TFLOPs": flows.training_flops(trained[DENSE if name == DENSE else "experts"])
            / 1e12,
        }  # fmt: skip
    others = [name for name in models if name != DENSE]
    by_time = {name: evaluator.paired.by_time(losses[name] - losses[DENSE]) for name in others}
    return {"models": rows, "by_time": by_time}


def _save_pictures(x: Tensor, rows: int, classes: int, name: str) -> None:
    """Write the first samples, with a row for each class. Only those of the last seed are kept."""
    first = x[: rows * classes].unflatten(0, (-1, classes)).transpose(0, 1).flatten(0, 1)
    (flows.CACHE / "pictures").mkdir(exist_ok=True)
    picture_grid.save(first, flows.CACHE / "pictures" / f"{name}.png", rows)


def plot(figures: Figures, folder: Path) -> None:
    for picture in sorted(Path(figures["pictures"]).glob("*.png")):
        (folder / picture.name).write_bytes(picture.read_bytes())
    figure, (left, right) = style.panels(2, width=5.2)
    for name, losses in figures["by_time"].items():
        style.line(left, [(i + 0.5) / len(losses) for i in range(len(losses))], losses, name)
    style.guide(left, [0, 1], [0, 0])
    style.finish(left, x="t", y="loss − dense")
    style.bars(right, figures["table"], "model, guidance", "Fréchet distance", marked=DENSE)
    right.axvline(figures["floor"], color=style.GREY, linestyle="--")
    style.save(figure, folder / "quality.svg")
