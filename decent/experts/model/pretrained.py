"""Reads models of diffusers with trained weights, which experts can start from.

Such a model is in a folder that `save_pretrained` has written, or on the hub under OWNER/NAME:

    PATH/config.json  diffusion_pytorch_model.safetensors  scheduler_config.json    a model
    PATH/transformer/ or PATH/unet/, and PATH/scheduler/                            a pipeline

The scheduler says what the model predicts.
"""

import inspect
import json
from pathlib import Path
from typing import Any, NamedTuple

import torch
from safetensors.torch import save
from torch import Tensor, nn

from decent.errors import ConfigError
from decent.experts.extras import check_model_path
from decent.experts.model.diffusers import model_class
from decent.experts.model.loading import load_any_variant
from decent.experts.model.records import CONFIG, PRETRAINED, SOURCE, WEIGHTS
from decent.extras import import_extra
from decent.files.writing import read_json, write_atomic, write_json
from decent.model.model_file import save_model

PREFIX = "diffusers:"
SCHEDULER = "scheduler_config.json"
MODEL_FOLDERS = ("transformer", "unet")
"""folders of a pipeline that may have the model"""
CLASS = "_class_name"
"""key of the class in every JSON file of diffusers"""
SCHEDULE = (
    *("num_train_timesteps", "beta_start", "beta_end", "beta_schedule", "trained_betas"),
    *("prediction_type", "rescale_betas_zero_snr", "clip_sample_range"),
)
"""options of a scheduler that describe how the model was trained"""
OF_NOISE = ("DiT", "HunyuanDiT", "PixArt", "Transformer2D", "UNet")
"""beginnings of the names of models that usually predict noise; others predict velocities"""
KNOWN = (
    *("UNet2DModel", "UNet2DConditionModel", "DiTTransformer2DModel", "PixArtTransformer2DModel"),
    *("Transformer2DModel", "SD3Transformer2DModel", "SanaTransformer2DModel"),
)
"""models that their pipelines call as `Diffusers` does"""
EMPTY_CAPTION = "empty_caption.safetensors"
"""next to the copy of a model: what its pipeline gives it in the place of a caption"""
REMEDY = "give the folder of a model or a pipeline that save_pretrained of diffusers has written"


class PretrainedModel(NamedTuple):
    """A model of diffusers with trained weights."""

    path: str
    """a folder, or a name on the hub"""
    subfolder: str
    """the model's folder in a pipeline; empty if `path` is the model itself"""
    config: dict[str, Any]
    scheduler: dict[str, Any] | None
    """configuration of the pipeline's scheduler; None if there is none"""

    @property
    def model(self) -> str:
        """The name of the model's class."""
        return str(self.config[CLASS])

    @property
    def options(self) -> dict[str, Any]:
        """The options of the model's class."""
        return {key: value for key, value in self.config.items() if not key.startswith("_")}


def is_pretrained(start: str) -> bool:
    """Return whether `start` is a model of diffusers, and not a network that decent has stored."""
    if not start or start.startswith(PREFIX):
        return bool(start)
    files = [Path(start, part, CONFIG) for part in ("", *MODEL_FOLDERS)]
    return any(CLASS in json.loads(file.read_bytes()) for file in files if file.is_file())


def find_model(start: str) -> PretrainedModel:
    """Read the configuration, not the weights, of the diffusers model named by `start`.

    Raises ConfigError if there is none, or if it is another kind of model.
    """
    path = start.removeprefix(PREFIX)
    with ConfigError.about(f"expert.start = {start!r}", remedy=REMEDY):
        if Path(path).is_file():
            raise ConfigError(
                f"expert.start = {start!r} is a file, not a folder",
                remedy="load it with from_single_file of diffusers, and give the folder that "
                "save_pretrained writes",
            )
        folder = _find_folder(path)
        for part in ("", *MODEL_FOLDERS):
            config = _read_json(folder / part / CONFIG)
            if config is not None and CLASS in config:
                break
        else:
            raise _explain_missing(start, folder)
        kind = model_class(config[CLASS])
        if "timestep" not in inspect.signature(kind.forward).parameters:
            raise ConfigError(
                f"expert.start = {start!r} is an {kind.__name__}, which does not remove noise",
                remedy="give the pipeline that it belongs to. An autoencoder can be the latent "
                f"space: data.latent = {PREFIX + path!r}",
            )
        if kind.__name__ not in KNOWN or config.get("timestep_scale", 1) != 1:
            raise ConfigError(
                f"expert.start = {start!r} is a {kind.__name__}, whose timesteps and predictions "
                "decent does not know",
                remedy=f"choose one of {', '.join(KNOWN)}. For Flux, see `decent experts learn`",
            )
        places = [folder, folder / "scheduler"]
        if not part:  # the model may be a part of a pipeline
            places.append(folder.resolve().parent / "scheduler")
        schedulers = [_read_json(place / SCHEDULER) for place in places]
    return PretrainedModel(path, part, config, next(filter(None, schedulers), None))


def _find_folder(path: str) -> Path:
    """Return the folder `path`, or one with the JSON files of a model on the hub."""
    if Path(path).is_dir():
        return Path(path)
    check_model_path(path)
    hub = import_extra("huggingface_hub", path, "diffusers")
    return Path(hub.snapshot_download(path, allow_patterns=["*.json"]))


def _read_json(file: Path) -> dict[str, Any] | None:
    """Return the content of a JSON file, or None if there is none."""
    if not file.is_file():
        return None
    found: dict[str, Any] = json.loads(file.read_bytes())
    return found


def _explain_missing(start: str, folder: Path) -> ConfigError:
    subject = f"expert.start = {start!r}"
    names = {each.name for each in folder.iterdir()}
    if names & {"pytorch_lora_weights.safetensors", "adapter_config.json"}:
        return ConfigError(
            f"{subject} has only adapters, not the model that they change",
            remedy="load that model's pipeline with diffusers, call load_lora_weights and "
            "fuse_lora, and give the folder that save_pretrained writes",
        )
    if "network" in (_read_json(folder / CONFIG) or {}):
        return ConfigError(
            f"{subject} was written by decent, not by diffusers", remedy=f"leave out {PREFIX!r}"
        )
    return ConfigError(f"{subject} has no model of diffusers", remedy=REMEDY)


def read_schedule(found: PretrainedModel) -> dict[str, Any]:
    """Return the model's noise schedule as `DDPMScheduler` options; empty for flow matching.

    Raises ConfigError if its scheduler is of a kind that cannot be converted.
    """
    if found.scheduler is None:
        return {"clip_sample": False} if found.model.startswith(OF_NOISE) else {}
    library = import_extra("diffusers", found.path)
    name = found.scheduler.get(CLASS, "DDPMScheduler")
    with ConfigError.about(f"the scheduler {name} of {found.path}", remedy=REMEDY):
        made = getattr(library, name).from_config(found.scheduler).config
    is_flow = made.get("use_flow_sigmas") or made.get("prediction_type") == "flow_prediction"
    if is_flow or "FlowMatch" in name:
        return {}
    if "beta_schedule" not in made:
        raise ConfigError(
            f"the scheduler {name} of {found.path} is not supported",
            remedy="give a model that was trained with a DDPMScheduler or by flow matching",
        )
    defaults = library.DDPMScheduler().config
    different = {
        key: made[key] for key in SCHEDULE if key in made and made[key] != defaults.get(key)
    }
    return {**different, "clip_sample": bool(made.get("clip_sample"))}


def read_timestep_shift(found: PretrainedModel) -> float:
    """Return the timestep shift of a flow's scheduler; 1 if there is none."""
    scheduler = found.scheduler or {}
    if "FlowMatch" in scheduler.get(CLASS, ""):
        return float(scheduler.get("shift") or 1)
    return float(scheduler.get("flow_shift") or 1) if scheduler.get("use_flow_sigmas") else 1.0


def save_empty_caption(folder: Path, caption: Tensor) -> None:
    """Save the empty prompt's embedding [1 + T, W] in the ensemble's `folder`."""
    write_atomic(folder / PRETRAINED / EMPTY_CAPTION, save({"no_caption": caption.contiguous()}))


def load_model(found: PretrainedModel) -> nn.Module:
    """Return the model with its weights in float32.

    Raises ConfigError if there are no weights, or not all of them.
    """
    library = import_extra("diffusers", found.path)
    library.utils.logging.disable_progress_bar()
    kind = model_class(found.model)
    place = str(Path(found.path, found.subfolder))
    options = {"subfolder": found.subfolder or None, "torch_dtype": torch.float32}
    try:
        model, info = load_any_variant(kind, found.path, output_loading_info=True, **options)
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"{place} has no complete weights in safetensors files: "
            f"{' '.join(str(error).split())[:300]}",
            remedy="copy the folder again, or save the model with save_pretrained of diffusers",
        ) from None
    if info["missing_keys"]:  # they would get random values
        raise ConfigError(f"the weights in {place} lack {min(info['missing_keys'])}", remedy=REMEDY)
    made: nn.Module = model
    return made


def copy_model(start: str, folder: Path) -> None:
    """Copy the pretrained diffusers model `start` into the ensemble's `folder`, if missing.

    Does nothing if `start` is not a diffusers model.
    """
    target = folder / PRETRAINED
    if not is_pretrained(start) or start == f"{PREFIX}{target.resolve()}":
        return
    if (target / CONFIG).is_file() and read_json(target / CONFIG).get(SOURCE) == start:
        return
    found = find_model(start)
    save_model(target / WEIGHTS, load_model(found))
    schedule = read_schedule(found)
    name = "DDPMScheduler" if schedule else "FlowMatchEulerDiscreteScheduler"
    write_json(target / SCHEDULER, {CLASS: name, **schedule})
    write_json(target / CONFIG, {CLASS: found.model, SOURCE: start, **found.options})


def tensors_of_matching_shape(tensors: dict[str, Tensor], module: nn.Module) -> dict[str, Tensor]:
    """Return the pretrained `tensors` whose shapes match `module`, under its state-dict keys."""
    kept = {}
    for name, own in module.state_dict().items():
        plain = name.removeprefix("model.").replace(".base_layer.", ".")  # peft wraps layers
        if plain in tensors and tensors[plain].shape == own.shape:
            kept[name] = tensors[plain]
    return kept
