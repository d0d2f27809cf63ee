"""Upgrade old checkpoints of a worker's training state, `*.training.pt`.

Format 1 had one optimizer, no digest beside the file, and did not say whose the checkpoint is.
"""

import zipfile
from pathlib import Path
from typing import Any

from decent.errors import DamagedFile

TRAINER = {"steps", "drawn", "random"}
"""what format 1 kept of decent's own Trainer"""


def from_1(tree: dict[str, Any]) -> dict[str, Any]:
    """Upgrade from format 1: put the optimizer in a list, and convert RNG and trainer states."""
    if "optimizers" in tree:
        return tree
    tree = dict(tree)
    tree["optimizers"] = [tree.pop("optimizer")]
    tree["whose"] = {}
    numpy = tree["random"]["numpy"]
    mersenne = numpy["state"]
    state = (
        numpy["bit_generator"],
        mersenne["key"],
        mersenne["pos"],
        numpy["has_gauss"],
        numpy["gauss"],
    )
    tree["random"] = tree["random"] | {"numpy": state}
    trainer = tree["kept"].get("trainer")
    if isinstance(trainer, dict) and trainer.keys() >= TRAINER:
        tree["kept"] = tree["kept"] | {"trainer": _upgrade_trainer_state(trainer)}
    return tree


def _upgrade_trainer_state(state: dict[str, Any]) -> dict[str, Any]:
    """Convert a Trainer's state from format 1, flattening a diffusion expert's nested state."""
    inner = state.get("training")
    if inner is None:
        return state | {"loss": float("nan"), "seconds": 0.0, "average": None}
    kept = {name: inner[name] for name in ("steps", "random", "loss", "seconds")}
    return kept | {"drawn": inner["steps"], "average": [inner["average"]]}


def is_format_1(path: Path) -> bool:
    """Return whether `path` is a checkpoint of format 1, which is valid without a digest file.

    It is a zip archive with the tree in data.pkl; only later formats have the key `whose` there.
    """
    try:
        with zipfile.ZipFile(path) as archive:
            trees = [name for name in archive.namelist() if name.endswith("/data.pkl")]
            return len(trees) == 1 and b"whose" not in archive.read(trees[0])
    except zipfile.BadZipFile, OSError:
        return False


def check(path: Path) -> None:
    """Raise DamagedFile if a file of format 1 does not match the checksums in its archive."""
    expected = "a checkpoint that can be read"
    with DamagedFile.about(path, expected), zipfile.ZipFile(path) as archive:
        broken = archive.testzip()
        if broken is not None:
            raise DamagedFile(f"{path}: {broken} is damaged", expected)
