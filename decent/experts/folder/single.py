"""Load an ensemble's stand-alone models: the dense baseline and the distilled student."""

from pathlib import Path

from torch import nn

from decent.errors import ModelError
from decent.experts.folder import manifest, store
from decent.experts.model.records import DENSE, STUDENT, is_trained

COMMANDS = {DENSE: "train --dense", STUDENT: "distil"}
"""the command of `decent experts` that trains each of them"""


def open_single_model(folder: Path, name: str, device: str = "cpu") -> nn.Module:
    """Return the "dense" model or the "student" of the ensemble in `folder` as a velocity on the
    linear path.

    Raises ModelError if it is not trained, or damaged.
    """
    check_trained(folder, name)
    module, record = store.load(folder / name, device)
    return store.as_velocity(module, record.prediction)


def check_trained(folder: Path, name: str) -> None:
    """Raise ModelError if the ensemble in `folder` has no model called `name`."""
    manifest.read(folder).check_unchanged(f"using the {name} model")
    if not is_trained(folder, name):
        command, *option = COMMANDS[name].split()
        words = " ".join(["decent experts", command, str(folder), *option])
        raise ModelError(f"{folder} has no {name} model", remedy=f"train it: `{words}`")
