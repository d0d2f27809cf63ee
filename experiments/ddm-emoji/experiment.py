"""Compare experts that start from a pretrained network, experts from scratch, and dense models, on
emoji, at equal training FLOPs.

The network is pretrained on the emoji of another company. Each contender has the best of the same
learning rates, selected by the loss on a part of the training data that is held out.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import emoji
import flows
import torch

from decent.dev.reproduce import Progress, style
from decent.experts.folder import store
from decent.experts.output import picture_grid

Figures = dict[str, Any]
SEARCH_SHARE = 0.35
"""the share of the time that pretraining and the search take, for the progress"""


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    for name, file in settings["sources"].items():
        emoji.write(Path(file), name)

    def tell(share: float) -> None:
        progress("pretraining", 0.5 * SEARCH_SHARE * share)

    folder = pretraining_folder(settings)
    flows.train_networks(folder, [store.expert_name(0)], tell)
    start = str(folder / store.expert_name(0))
    contenders = {
        name: _with_start(settings["common"] | own, start)
        for name, own in settings["contenders"].items()
    }
    losses = _search(settings, contenders, progress)
    for name, own in contenders.items():
        own["expert"] |= {"lr": min(losses[name], key=losses[name].__getitem__)}

    def report(action: str, share: float) -> None:
        progress(action, SEARCH_SHARE + (1 - SEARCH_SHARE) * share)

    runs, evaluator = flows.run_seeds(
        settings | {"common": {}, "contenders": contenders}, _measure_seed, report
    )
    models = flows.summarise_seeds(runs)
    for name, row in models.items():
        row["learning rate"] = contenders[name]["expert"]["lr"]
    return {
        "accuracy": evaluator.accuracy, "floor": evaluator.floor, "models": models,
        "search": {name: {f"{lr:g}": loss for lr, loss in own.items()}
                   for name, own in losses.items()},
        "gain": _largest_ratio(runs, "experts, pretrained", "experts"),
        "pictures": str(flows.CACHE / "emoji"),
        "table": flows.as_table(models, "model"),
    }  # fmt: skip


def pretraining_folder(settings: Figures) -> Path:
    """Return the folder in which the network is pretrained. Its latent space is that of the
    contenders."""
    space = flows.partition_data({"data": settings["common"]["data"]})
    own = settings["pretraining"]
    return flows.partition_data(own | {"data": own["data"] | {"latent": f"ensemble:{space}"}})


def _with_start(own: Figures, start: str) -> Figures:
    """Return the settings of a contender, with the pretrained network if it starts from it."""
    expert = dict(own["expert"])
    if expert.get("start"):
        expert["start"] = start
    return own | {"expert": expert}


def _search(
    settings: Figures, contenders: dict[str, Figures], progress: Progress
) -> dict[str, dict[float, float]]:
    """Return the validation loss of each contender for each learning rate."""
    points = [(name, lr) for name in contenders for lr in settings["rates"]]
    losses: dict[str, dict[float, float]] = {name: {} for name in contenders}
    for i, (name, lr) in enumerate(points):
        progress(f"{name}, learning rate {lr:g}", SEARCH_SHARE * (0.5 + 0.5 * i / len(points)))
        own = contenders[name]
        expert = own["expert"] | {"lr": lr}
        losses[name][lr] = flows.validation_loss(own | {"expert": expert}, settings["networks"])
    return losses


def _measure_seed(
    settings: Figures, trained: flows.Contenders, evaluator: flows.Evaluator, progress: Progress
) -> dict[str, flows.Row]:
    rows: dict[str, flows.Row] = {}
    shown = settings["shown"]
    for i, (name, pipeline) in enumerate(trained.items()):
        share = flows.TRAINING_SHARE + (1 - flows.TRAINING_SHARE) * i / len(trained)
        progress(f"samples of {name}", share)
        model = flows.make_ensemble(pipeline, settings["strategy"])
        drawn = evaluator.draw(model, settings["steps"], labels=evaluator.labels)
        rows[name] = {
            "held-out loss": evaluator.paired(model).mean().item(),
            "Fréchet distance": drawn.frechet,
            "training TFLOPs": flows.training_flops(pipeline) / 1e12,
        }  # fmt: skip
        classes = torch.tensor([pipeline.labels[each] for each in shown["classes"]])
        labels = classes.repeat_interleave(shown["columns"])
        again = evaluator.draw(model, settings["steps"], guidance=shown["guidance"], labels=labels)
        file = flows.CACHE / "emoji" / f"{name.replace(', ', '-')}.png"
        file.parent.mkdir(exist_ok=True)
        picture_grid.save(evaluator.encoder.decode(again.x), file, shown["columns"])
    return rows


def _largest_ratio(runs: list[dict[str, flows.Row]], name: str, other: str) -> float:
    """Return the ratio of the Fréchet distances of two models, for the worst seed."""
    key = "Fréchet distance"
    return max(run[name][key] / run[other][key] for run in runs)


def plot(figures: Figures, folder: Path) -> None:
    for picture in sorted(Path(figures["pictures"]).glob("*.png")):
        (folder / picture.name).write_bytes(picture.read_bytes())
    figure, panels = style.panels(2, width=5.2)
    for axes, key in zip(panels, ("held-out loss", "Fréchet distance"), strict=True):
        style.bars(axes, figures["table"], "model", key, marked="dense")
    panels[1].axvline(figures["floor"], color=style.GREY, linestyle="--")
    style.save(figure, folder / "quality.svg")
