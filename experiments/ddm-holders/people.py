"""Simulate one training of ten people, and measure what their models draw."""

from functools import lru_cache
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

import coloured_digits
import merges
import numpy as np
import torch
from coloured_digits import NOBODY, PAIRS, ColouredDigits, holders, latent_space
from sklearn.svm import SVC
from torch import Tensor, nn
from torch.nn.functional import normalize

from decent import config as configs
from decent.experts.data import sources
from decent.experts.model.ensemble import Ensemble
from decent.experts.model.flow import Model
from decent.experts.model.sampling import sample
from decent.experts.training.quality import frechet_distance
from decent.files.run_folder import RunFolder
from decent.model.devices import torch_threads
from decent.model.model_file import load_state
from decent.simulation import simulate

Figures = dict[str, Any]
TASK = f"{coloured_digits.__name__}:ColouredDigits"
EACH = 20
"""images of each pair"""
STEPS = 25


def run(given: Figures) -> Figures:
    """Return the loss on the pairs that somebody holds, models sent per worker, and the measures of
    each model: the ensemble of the workers' own ones, and the merged one.

    The option `router.steps` is the number of steps in which the router is trained.
    """
    # Means have no outer steps here, and are exact.
    method = {"topology.name": "ring", "dynamics.name": "a2cid2", "exchange.codec": "exact"}
    options = {"task.name": TASK, **method, **given}
    router_steps = options.pop("router.steps")
    seed = options["seed"]
    task = ColouredDigits(seed=seed)
    with TemporaryDirectory() as name, torch_threads(1):
        folder = RunFolder(Path(name))
        outcome = simulate(configs.load(None, merges.as_overrides(options)), Path(name))
        experts = [_load(task, worker.model) for worker in folder.existing_workers()]
        models: dict[str, Model] = {"experts": experts[0]}
        if len(experts) > 1:
            held_by = task.data(0, 1).tensors[1]
            shares = torch.bincount(held_by) / len(held_by)
            router = _train_router(options, router_steps)
            models["experts"] = Ensemble(experts, router, shares.tolist())
            models["merged"] = _load(task, folder.merged)
        return {
            "loss": task.paired()(models["experts"]).mean().item(),
            "sent": fmean(result["stats"]["models_sent"] for result in outcome["results"]),
            "models": {name: _measure(model, seed) for name, model in models.items()},
        }


def _load(task: ColouredDigits, file: Path) -> nn.Module:
    model = task.model()
    model.load_state_dict(load_state(file))
    return model.eval()


def _train_router(options: Figures, steps: int) -> nn.Module:
    """Train the router on the images of all people."""
    size = {"task.router": True, "task.width": 48}
    own = options | size | {"workers": 1, "steps": steps, "batch_size": 256, "optimizer.lr": 2e-3}
    with TemporaryDirectory() as name:
        simulate(configs.load(None, merges.as_overrides(own)), Path(name))
        [worker] = RunFolder(Path(name)).existing_workers()
        return _load(ColouredDigits(width=48, router=True, seed=options["seed"]), worker.model)


def _measure(model: Model, seed: int) -> Figures:
    """Return how many images are right, and their Fréchet distance from real ones."""
    space = latent_space(seed)
    pairs = torch.arange(PAIRS).repeat_interleave(EACH)
    drawn = sample(model, (len(pairs), *space.shape), STEPS, condition=pairs, seed=seed).x
    images = space.decode(drawn)
    is_right = _is_right(images, pairs)
    is_held = holders(seed)[pairs] != NOBODY
    figures: Figures = {"grid": images[::EACH].clamp(-1, 1).tolist()}
    for name, which in (("held", is_held), ("not held", ~is_held)):
        real = coloured_digits.test_images(pairs[which].unique())
        figures[f"{name}, %"] = 100 * is_right[which].double().mean().item()
        figures[f"distance, {name}"] = frechet_distance(drawn[which], space.encode(real.x))
    return figures


def _is_right(images: Tensor, pairs: Tensor) -> Tensor:
    """Return for each image whether it shows its pair."""
    brightness = (images.clamp(-1, 1) + 1) / 2
    digits = _classifier().predict(brightness.amax(1).flatten(1).numpy())
    mean = normalize(brightness.sum((2, 3)), dim=1)
    colours = (mean @ normalize(coloured_digits.COLOURS, dim=1).T).argmax(1)
    return (torch.from_numpy(np.asarray(digits)) == pairs // 10) & (colours == pairs % 10)


@lru_cache(maxsize=1)
def _classifier() -> SVC:
    """Return a classifier of digits, which is right for 99 % of the test images."""
    data = sources.load("digits")
    assert data.labels is not None
    brightness = (data.rows(slice(None)) + 1) / 2
    return SVC(gamma=0.02, C=10).fit(brightness.flatten(1).numpy(), data.labels.numpy())
