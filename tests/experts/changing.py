"""What the tests of `add` and `remove` share: pictures, a small ensemble, and quick training."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from cli.conftest import decent
from PIL import Image

from decent.experts.folder import partition, store
from decent.experts.model import settings
from decent.experts.model.records import is_trained
from decent.experts.task import Expert
from decent.learning import Trainer

SMALL = [
    "data.latent=pca:4", "data.conditional=true", "data.validation=0.2", "partition.experts=2",
    "partition.method=labels", "partition.features=latent", "expert.options.width=8",
    "expert.steps=3", "router.options.width=8", "router.steps=3", "sampling.steps=2",
    "sampling.preview_every=0",
]  # fmt: skip


def pictures(folder: Path, brightness: int, side: int = 8, channels: int = 3) -> Path:
    """Write 20 noisy pictures of about this brightness."""
    folder.mkdir(parents=True)
    rng = np.random.default_rng(brightness)
    for k in range(20):
        pixels = rng.integers(brightness, brightness + 40, (side, side, channels), np.uint8)
        Image.fromarray(pixels.squeeze()).save(folder / f"{k}.png")
    return folder


def train_here(folder: Path, names: Sequence[str], steps: int = 3, **_: Any) -> None:
    """Train networks in this process, in place of the workers of a command."""
    for name in names:
        if not is_trained(folder, name):
            trainer = Trainer(Expert(str(folder), name), 0, 1, seed=0, batch_size=8)
            for _ in range(steps):
                trainer.step()
            trainer.keep()


def trained(folder: Path, source: Path, *overrides: str) -> Path:
    """Partition `source` into `folder`, and train all networks for a few steps."""
    chosen = settings.load(None, [f"data.source={source}", *SMALL, *overrides])
    names = map(store.expert_name, range(partition.partition(chosen, folder).experts))
    train_here(folder, [*(["common"] if chosen.common_steps else []), *names, "router"])
    return folder


def succeeds(*arguments: str | Path) -> str:
    """Run `decent experts`, which must succeed. Return all that it prints, on one line."""
    done = decent("experts", *arguments)
    assert done.exit_code == 0, (done.stderr, done.exception)
    return " ".join((done.stdout + done.stderr).split())


def contents(folder: Path) -> dict[str, bytes | None]:
    """Return every file and folder in `folder`."""
    return {
        path.relative_to(folder).as_posix(): path.read_bytes() if path.is_file() else None
        for path in folder.rglob("*")
    }
