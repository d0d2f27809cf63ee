"""Let `from_pretrained` of transformers or diffusers open a model that decent has saved."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import Any

from torch import nn

from decent.errors import describe_exception
from decent.files.worker_log import say


def save_as_pretrained(folder: Path, model: nn.Module, weights: Path) -> None:
    """Write the configuration of `model` into `folder`, with a link to the file of its `weights`.

    Nothing is written for models of other libraries.
    """
    inner: Any = getattr(model, "_orig_mod", model)  # of torch.compile
    kinds = {kind.__name__ for kind in type(inner).__mro__}
    if not kinds & {"PreTrainedModel", "ModelMixin"}:
        return
    folder.mkdir(exist_ok=True)
    target = folder / "model.safetensors"
    try:
        if "ModelMixin" in kinds:
            target = folder / "diffusion_pytorch_model.safetensors"
            inner.save_config(folder)
        else:
            inner.config.architectures = [type(inner).__name__]
            inner.config.dtype = str(inner.dtype).removeprefix("torch.")
            inner.config.save_pretrained(folder)
            if inner.can_generate():
                inner.generation_config.to_json_file(folder / "generation_config.json")
    except Exception as error:  # the model itself is saved, and other workers wait for this one
        say(f"{folder} could not be written: {describe_exception(error)}")
        return
    target.unlink(missing_ok=True)
    try:
        os.link(weights, target)
    except OSError:  # this file system has no links
        shutil.copyfile(weights, target)
