"""Seven classes of Fashion-MNIST get an eighth: by `add`, by training anew, and by fine-tuning.

All training is done by the commands of `decent experts`, whose processor time is measured.
"""

import shutil
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch
from torch.nn.functional import avg_pool2d

from decent.experts import PairedLoss, open_pipeline
from decent.experts.data import sources
from decent.experts.folder import store
from decent.experts.training.classifier import fit_classifier
from decent.experts.training.quality import draw_decoded
from decent.experts.training.side_by_side import COLUMNS, panels_as_png

CLASSES = [0, 1, 2, 3, 4, 5, 6, 8]
NAMES = [sources.CLASS_NAMES["fashion-mnist"][k] for k in CLASSES]
BAG = 7
SETTINGS = Path(__file__).with_name("ensemble.toml")
RATES = (0.008, 0.0008)
"""for fine-tuning: the experts' learning rate, and a tenth of it"""
BEFORE = "seven classes"
ADDED = "after add"
TIMED = """
import contextlib, ctypes, os, subprocess, sys
ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)  # PR_SET_CHILD_SUBREAPER
code = subprocess.call(sys.argv[1:], stdout=subprocess.DEVNULL)
with contextlib.suppress(ChildProcessError):
    while True:
        os.wait()
print(os.times().children_user + os.times().children_system)
sys.exit(code)
"""
"""prints a command's processor time on Linux, with that of workers that are not its children"""


def eight_classes(data: sources.Data, count: int) -> sources.Data:
    """Return the images of `CLASSES` among the first `count`, at half their side."""
    rows = torch.isin(data.labels[:count], torch.tensor(CLASSES)).nonzero()[:, 0]
    labels = torch.searchsorted(torch.tensor(CLASSES), data.labels[rows])
    return sources.Data(avg_pool2d(data.rows(rows), 2).numpy(), labels)


def command(folder: Path, *arguments: str) -> float:
    """Run `decent experts` in `folder`. Return the processor seconds of all its processes."""
    line = [sys.executable, "-c", TIMED, sys.executable, "-m", "decent", "experts", *arguments]
    done = subprocess.run(line, cwd=folder, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(done.stderr)
    return float(done.stdout)


def train_all(home: Path, data: sources.Data, keys: list[str]) -> dict[str, tuple[Path, float]]:
    """Return the folder and the processor seconds of each ensemble or single network."""
    labels = data.labels.numpy()
    for name, rows in (("old", labels < BAG), ("new", labels == BAG), ("all", labels >= 0)):
        names = NAMES[: labels[rows].max() + 1]
        np.savez(home / f"{name}.npz", x=data.x[rows], labels=labels[rows], names=names)

    def train(out: str, source: str, *more: str, router: bool = True) -> float:
        given = [f"--set={each}" for each in (*keys, f"data.source={source}", *more)]
        seconds = command(home, "partition", str(SETTINGS), "-o", out, *given)
        seconds += command(home, "train", out, "--parallel", "1")
        return seconds + (command(home, "router", out) if router else 0)

    models = {BEFORE: (home / "seven", train("seven", "old.npz"))}
    shutil.copytree(home / "seven", home / "grown")
    (home / "old.npz").rename(home / "hidden")
    models[ADDED] = home / "grown", command(home, "add", "grown", "new.npz")
    (home / "hidden").rename(home / "old.npz")
    space = "data.latent=ensemble:seven"  # so that all losses have one scale
    experts = f"partition.experts={len(open_pipeline(home / 'grown').pi)}"
    models["all anew"] = home / "anew", train("anew", "all.npz", space, experts)
    steps = sum(
        record.steps
        for name, record in open_pipeline(home / "seven").records.items()
        if name != "router"
    )
    seconds = command(home, "train", "seven", "--dense", "--steps", str(steps))
    models["one model, seven classes"] = home / "seven" / "dense", seconds
    for rate in RATES:
        more = ["partition.experts=1", "partition.method=random", "expert.start=seven/dense"]
        more.append(f"expert.lr={rate}")
        seconds = train(f"tuned{rate}", "new.npz", space, *more, router=False)
        models[f"fine-tuned at {rate}"] = home / f"tuned{rate}" / "expert_0", seconds
    return models


def measure(settings: dict[str, Any], progress: Callable[[str, float], None]) -> dict[str, Any]:
    whole = sources.load("fashion-mnist")
    data = eight_classes(whole, settings["images"])
    test = eight_classes(whole.test, settings["images"])
    classifier = fit_classifier(data, settings["classifier_steps"], settings["seed"])
    figures: dict[str, Any] = {"table": [], "pictures": {}, "changed files": 0}
    rises = []
    with TemporaryDirectory() as scratch, ThreadPoolExecutor() as threads:
        trainings = {}
        for conditional in settings["conditional"]:
            home = Path(scratch, "with labels" if conditional else "without labels")
            home.mkdir()
            keys = [f"seed={settings['seed']}", f"data.conditional={str(conditional).lower()}"]
            trainings[home] = threads.submit(train_all, home, data, keys + settings["settings"])
        for number, (home, training) in enumerate(trainings.items()):
            progress(f"training {home.name}", number / len(trainings))
            rows = {}
            pictures = figures["pictures"][home.name] = {}
            for name, (folder, seconds) in training.result().items():
                row, pictures[name] = judge(folder, test, classifier, settings["drawn"])
                rows[name] = row
                cells = {key: f"{row[key]:.{0 if '%' in key else 4}f}" for key in row}
                cells["seconds"] = f"{seconds:.0f}"
                figures["table"].append({"ensemble": home.name, "model": name, **cells})
            for file in (home / "seven").glob("expert_*/*"):
                after = home / "grown" / file.relative_to(home / "seven")
                figures["changed files"] += file.read_bytes() != after.read_bytes()
            rises.append(rows[ADDED]["loss, old classes"] / rows[BEFORE]["loss, old classes"] - 1)
            if home.name == "with labels":
                figures["bags on request"] = rows[ADDED]["bags, %"] / 100
    return figures | {"largest rise": max(rises)}


@torch.no_grad()
def judge(
    folder: Path, test: sources.Data, classifier: torch.nn.Module, drawn: int
) -> tuple[dict[str, float], list[Any]]:
    """Return the test losses and the share of bags of the model in `folder`, and its pictures.

    A model with labels is asked for bags, or for no class if it does not know them.
    """
    is_single = (folder / store.CONFIG).is_file()
    pipeline = open_pipeline(folder.parent if is_single else folder)
    model = store.load(folder)[0] if is_single else pipeline.ensemble()

    def known(labels: torch.Tensor) -> torch.Tensor | None:
        return labels.masked_fill(labels >= pipeline.classes, -1) if pipeline.classes else None

    def draw(labels: torch.Tensor) -> torch.Tensor:
        images = draw_decoded(model, len(labels), known(labels), pipeline.latent, pipeline.settings)
        return images.clamp(-1, 1)

    losses = PairedLoss(pipeline.latent.encode(test.rows(slice(None))), known(test.labels))(model)
    bags = classifier(draw(torch.full((drawn,), BAG))).argmax(1) == BAG
    row = {
        "loss, old classes": losses[test.labels < BAG].mean().item(),
        "loss, bags": losses[test.labels == BAG].mean().item(),
        "bags, %": 100 * bags.float().mean().item(),
    }
    return row, draw(torch.arange(len(NAMES)).repeat_interleave(COLUMNS)).tolist()


def plot(figures: dict[str, Any], folder: Path) -> None:
    for kind, pictures in figures["pictures"].items():
        panels = {name: torch.tensor(x) for name, x in pictures.items() if "one model" not in name}
        names = NAMES if kind == "with labels" else [""] * len(NAMES)
        (folder / f"{kind.replace(' ', '-')}.png").write_bytes(panels_as_png(names, panels))
