"""Four owners adapt one pretrained diffusion model: as experts, merged, together, or pooled."""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from owner_trials import OWNERS, STRATEGIES, Trial, pictures_of

from decent.experts.encoding.latent import Latent, make_feature_model
from decent.experts.output import picture_grid
from decent.experts.owners import ensemble
from decent.experts.training.quality import frechet_distance

Figures = dict[str, Any]
Progress = Callable[[str, float], None]
TITLES = {
    "base": "the base",
    "pooled": "one adapter, pooled pictures",
    "merged": "four adapters, merged once",
    "merged experts": "the experts, merged once",
    "together": "one adapter, trained together",
    "top-1": "experts, top-1",
    "complete": "experts, complete",
    "random expert": "a random expert for each picture",
}
FEATURES = "transformers:facebook/dinov2-small"
REAL = 64
"""held-out pictures of each owner with which drawn ones are compared"""
SHOWN = 16


def measure(settings: Figures, progress: Progress) -> Figures:
    Trial(settings, 0, 0).write_pictures()
    search = _search(settings, progress)
    rates = {name: min(own, key=own.__getitem__) for name, own in search.items()}
    encode = make_feature_model(FEATURES, Latent((3, 32, 32)), lambda: Latent((3, 32, 32)))
    count = min(REAL, settings["pictures"])
    real = torch.as_tensor(encode(_real_pictures(1000, count)))
    others = encode(_real_pictures(2000, -(-settings["drawn"] // len(OWNERS))))
    models = {}
    grid = []
    for number, (name, title) in enumerate(TITLES.items()):
        progress(title, 0.5 + 0.5 * number / len(TITLES))
        rate = rates["experts"] if name in (*STRATEGIES, "merged experts") else rates.get(name, 0)
        trials = [Trial(settings, seed, rate) for seed in settings["seeds"]]
        model = name.removesuffix(" experts")
        drawn = [each.drawn(model) for each in trials]
        grid.append(drawn[0][:SHOWN])
        losses = [each.losses("experts" if name in STRATEGIES else model)[model] for each in trials]
        models[name] = {
            "rate": rate,
            "owners": [*map(fmean, zip(*losses, strict=True))],
            "losses": [*map(fmean, losses)],
            "distances": [frechet_distance(torch.as_tensor(encode(x)), real) for x in drawn],
        }
        models[name]["loss"] = fmean(models[name]["losses"])
        models[name]["distance"] = fmean(models[name]["distances"])
    picture = Trial(settings, 0, 0).home / "grid.png"
    picture_grid.save(torch.cat(grid), picture, len(grid[0]))
    merged_loss = min(models[name]["loss"] for name in ("merged", "merged experts"))
    progress("the cost of eight experts", 0.99)
    return {
        "eight experts": _cost(Trial(settings, settings["seeds"][0], rates["experts"])),
        "search": {name: {str(k): v for k, v in own.items()} for name, own in search.items()},
        "models": models,
        "distance of real pictures": frechet_distance(torch.as_tensor(others), real),
        "loss of the owner's expert": fmean(
            Trial(settings, seed, rates["experts"]).losses(name)[name][0]
            for seed in settings["seeds"]
            for name in OWNERS
        ),
        "loss to merged": models["top-1"]["loss"] / merged_loss,
        "loss to pooled": models["top-1"]["loss"] / models["pooled"]["loss"],
        "picture": os.path.relpath(picture),
        "table": [_row(TITLES[name], each) for name, each in models.items()],
    }


def _search(settings: Figures, progress: Progress) -> dict[str, dict[float, float]]:
    """Return the held-out loss of each contender by learning rate. That of the experts is the mean
    of their losses on their own pictures."""
    found: dict[str, dict[float, float]] = {}
    for number, (name, rates) in enumerate(settings["rates"].items()):
        for rate in rates:
            progress(f"searching: {name} at {rate}", 0.5 * number / len(settings["rates"]))
            trial = Trial(settings, 0, rate)
            parts = OWNERS if name == "experts" else [name]
            losses = [loss for part in parts for loss in trial.losses(part)[part]]
            found.setdefault(name, {})[rate] = fmean(losses)
    return found


def _cost(trial: Trial) -> Figures:
    """Return the memory and time of eight experts, as multiples of those of the base."""
    folder = trial.home / "eight"
    if not (folder / ensemble.FILE).exists():
        copies = [
            shutil.copytree(
                trial.train(name), trial.home / "copies" / f"{name}-{k}", dirs_exist_ok=True
            )
            for name in OWNERS
            for k in (1, 2)
        ]
        # An untrained router spreads the pictures over all experts, which costs the most.
        ensemble.combine_experts(
            folder, trial.new_base(), copies, (), ensemble.RouterTrainingOptions(1, 1, 1)
        )

    def run(what: str) -> float:
        words = [sys.executable, Path(__file__).with_name("drawing_cost.py"), folder, "2", what]
        return float(subprocess.run(words, capture_output=True, check=True).stdout.split()[-1])

    return {"memory": run("experts") / run("base"), "time": run("both")}


def _real_pictures(start: int, count: int) -> torch.Tensor:
    return torch.cat([pictures_of(label, start, count) for label in OWNERS.values()])


def _row(title: str, model: Figures) -> Figures:
    losses = [1000 * each for each in model["losses"]]
    return {
        "model": title,
        "rate": model["rate"] or "",
        **{name: round(1000 * loss, 1) for name, loss in zip(OWNERS, model["owners"], strict=True)},
        "all": _spread(losses, 1),
        "Fréchet distance": _spread(model["distances"], 2),
    }


def _spread(values: Sequence[float], digits: int) -> str:
    return " and ".join(f"{each:.{digits}f}" for each in values)


def plot(figures: Figures, folder: Path) -> None:
    (folder / "grid.png").write_bytes(Path(figures["picture"]).read_bytes())
