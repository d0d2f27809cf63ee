"""Save a model's adapter in peft's format, so that peft can load it from the run folder.

The base of such a model is frozen. If it was loaded by a name or path, it can be loaded again, and
the run does not store it a second time.
"""

import copy
import errno
import tempfile
from pathlib import Path
from typing import Any

from torch import nn

from decent.errors import describe_exception
from decent.files.run_folder import ADAPTER, ADAPTER_CONFIG, DIFFUSERS_ADAPTER
from decent.files.writing import write_atomic
from decent.model.model_file import sort_header
from decent.model.vector import learnable_parameters


def find_peft_model(model: nn.Module) -> Any | None:
    """Return the module of `model` that holds peft adapters; None if there is none."""
    return next((module for module in model.modules() if hasattr(module, "peft_config")), None)


def base_name(peft_model: Any) -> str:
    """Return the name or path from which the base model was loaded; "" if there is none."""
    base = peft_model.get_base_model() if hasattr(peft_model, "get_base_model") else peft_model
    in_diffusers = getattr(getattr(base, "config", None), "_name_or_path", "")
    return str(getattr(base, "name_or_path", "") or in_diffusers or "")


def apply_adapter(peft_model: Any) -> nn.Module | None:
    """Return a copy of the base model with the adapter merged in; None if peft cannot do that."""
    if not hasattr(peft_model, "merge_and_unload"):
        return None
    try:
        applied: nn.Module = copy.deepcopy(peft_model).merge_and_unload()
    except Exception:  # some kinds of adapters, each with an error of its own
        return None
    return applied


def save_adapter(folder: Path, peft_model: Any) -> None:
    """Write the adapter and its configuration to `folder`.

    If several adapters were trained, those with another name than "default" get folders of their
    own, as always with peft. Raises OSError also if peft fails, because the merged model is saved
    by then, and other workers wait for this one.
    """
    trained = {part for name in learnable_parameters(peft_model) for part in name.split(".")}
    selected = [name for name in peft_model.peft_config if name in trained]
    options = {"selected_adapters": selected} if hasattr(peft_model, "merge_and_unload") else {}
    with tempfile.TemporaryDirectory(dir=folder) as temporary:
        try:
            if _is_diffusers_model(peft_model):  # its save_pretrained would write the base
                for name in selected:
                    peft_model.save_lora_adapter(Path(temporary, name), name)
            else:
                peft_model.save_pretrained(temporary, **options)
        except Exception as error:
            message = f"peft could not save the adapter: {describe_exception(error)}"
            raise OSError(errno.EIO, message) from error
        for weights in sorted(Path(temporary).rglob("*.safetensors")):
            if weights.name not in (ADAPTER, DIFFUSERS_ADAPTER):
                continue
            target = folder / weights.parent.relative_to(temporary)
            if len(selected) == 1:
                target = folder
            target.mkdir(exist_ok=True)
            sort_header(weights)
            for file in (weights, *weights.parent.glob(ADAPTER_CONFIG)):
                write_atomic(target / file.name, file.read_bytes())


def _is_diffusers_model(peft_model: Any) -> bool:
    """Return whether this is a model of diffusers itself, and not peft's wrapper around one."""
    return hasattr(type(peft_model), "save_lora_adapter")
