"""Read and write an expert's folder: a LoRA adapter in diffusers' format, and its metadata.

    pytorch_lora_weights.safetensors     `load_lora_weights` of diffusers reads it
    comfyui/NAME.safetensors             the same for ComfyUI, if the base takes texts
    expert.json                          the base, and the captions that the owner has published

A folder of diffusers' own training scripts has no card; its README.md may name the base.
"""

import json
import re
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
import torch
from safetensors import safe_open
from safetensors.torch import load_file, save

from decent.errors import InputWarning, ModelError
from decent.experts.model.diffusers import ADAPTED, add_adapters
from decent.experts.owners.base import BasePipeline, are_same_weights
from decent.experts.owners.dora import scales_as_adapter, set_channel_scales
from decent.extras import import_extra
from decent.files.run_folder import DIFFUSERS_ADAPTER
from decent.files.text_files import make_printable
from decent.files.writing import read_stored, write_atomic, write_stored

CARD = "expert.json"
WEIGHTS = DIFFUSERS_ADAPTER
COMFYUI = "comfyui"
"""a subfolder, so that programs which look for the one adapter in a folder still find it"""
SETTINGS = "lora_adapter_metadata"
"""the key under which diffusers stores rank and α in the file's header"""
CONVOLUTIONS = ("conv1", "conv2")
"""layers that also get adapters in an unconditional model, which has few attention layers"""


class ExpertCard(msgspec.Struct, frozen=True):
    """An expert's metadata (expert.json): its base model, number of pictures and captions."""

    base: str = ""
    """the name or folder of the pretrained model; empty if that is unknown"""
    fingerprint: list[float] = []
    """some of its weights"""
    pictures: int = 0
    """how many the expert was trained on; 0 if that is unknown"""
    captions: list[str] = []
    """with which it draws its own kind of pictures"""


def find_weights(path: Path) -> Path:
    """Return the safetensors file of the adapter at `path`, a file or folder. Raises ModelError."""
    if path.is_file() and path.suffix == ".safetensors":
        return path
    found = [path / WEIGHTS] if (path / WEIGHTS).is_file() else sorted(path.glob("*.safetensors"))
    if len(found) != 1:
        what = "several safetensors files" if found else f"no {WEIGHTS}"
        raise ModelError(
            f"{path} has {what}" if path.is_dir() else f"{path} is not an expert's folder",
            remedy="give a folder of `decent experts learn`, or a LoRA file in safetensors",
        )
    return found[0]


def read_card(path: Path) -> ExpertCard:
    """Read an expert's metadata from expert.json, or else from the README.md in its folder."""
    if (path / CARD).is_file():
        card: ExpertCard = read_stored(path / CARD, "owners", ExpertCard)
        return card
    readme = path / "README.md"
    text = readme.read_text("utf-8", "replace") if readme.is_file() else ""

    def readme_field(name: str) -> str:
        found = re.search(rf"^{name}: *['\"]?(.*?)['\"]? *$", text, re.MULTILINE)
        return found[1] if found else ""

    captions = [*filter(None, [readme_field("instance_prompt")])]
    return ExpertCard(readme_field("base_model"), captions=captions)


def write_card(folder: Path, card: ExpertCard) -> None:
    """Write an expert's metadata to expert.json in `folder`."""
    write_stored(folder / CARD, msgspec.to_builtins(card))


def merge_cards(folders: Sequence[Path]) -> ExpertCard:
    """Combine the metadata of several experts. Raises ModelError if their base models differ."""
    cards = [*map(read_card, folders)]
    first = cards[0]
    for folder, card in zip(folders, cards, strict=True):
        if card.fingerprint and not are_same_weights(card.fingerprint, first.fingerprint):
            raise ModelError(
                f"{folder} was trained on {make_printable(card.base)}, whose weights are not "
                f"those of the base of {folders[0]}",
                remedy="merge only experts of the same base model",
            )
    captions = dict.fromkeys(caption for card in cards for caption in card.captions)
    pictures = sum(card.pictures for card in cards)
    return ExpertCard(first.base, first.fingerprint, pictures, [*captions])


def check_base(name: str, card: ExpertCard, base: BasePipeline) -> None:
    """Raise ModelError if the expert was trained on another base model. Warn if it names none."""
    if card.fingerprint:
        is_same = are_same_weights(card.fingerprint, base.fingerprint)
    else:
        is_same = not card.base or _model_basename(card.base) == _model_basename(base.name)
    if not is_same:
        raise ModelError(
            f"{name} was trained on {make_printable(card.base)}, whose weights are not those of "
            f"{base.name}",
            remedy="combine only experts of the same base model",
        )
    if not card.base:
        message = f"{name} does not name its base model; assuming {base.name}"
        warnings.warn(message, InputWarning, stacklevel=2)


def _model_basename(name: str) -> str:
    return re.split(r"[/\\]", name.rstrip("/\\"))[-1].lower()


def add_new_adapter(base: BasePipeline, rank: int) -> None:
    """Add a trainable float32 LoRA adapter to the denoiser. Its output starts at zero."""
    import_extra("peft", "an expert's adapter", "diffusers")
    add_adapters(base.denoiser, rank, ADAPTED if base.has_text else (*ADAPTED, *CONVOLUTIONS))
    for parameter in base.denoiser.parameters():
        if parameter.requires_grad:
            parameter.data = parameter.data.float()


def save_trained_adapter(base: BasePipeline, folder: Path, card: ExpertCard) -> None:
    """Write the denoiser's trained LoRA weights and the expert's metadata to `folder`."""
    tensors = {
        f"{base.component}.{name.replace('.default.', '.')}": each.detach().cpu().contiguous()
        for name, each in base.denoiser.named_parameters()
        if each.requires_grad
    }
    write_atomic(folder / WEIGHTS, save(tensors, {"format": "pt"}))
    if base.has_text:
        renamed = _to_kohya_format(tensors) if base.component == "unet" else tensors
        file = folder / COMFYUI / f"{folder.resolve().name}.safetensors"
        write_atomic(file, save(renamed, {"format": "pt"}))
    write_card(folder, card)


def _to_kohya_format(tensors: dict[str, Any]) -> dict[str, Any]:
    """Rename the tensors of a UNet's adapter whose α is its rank.

    ComfyUI does not find a UNet's attention layers by the names that diffusers gives them.
    """
    renamed = {}
    for key, down in tensors.items():
        if key.endswith(".lora_A.weight"):
            layer = key.removesuffix(".lora_A.weight")
            name = f"lora_{layer.replace('.', '_')}"
            renamed[f"{name}.lora_down.weight"] = down
            renamed[f"{name}.lora_up.weight"] = tensors[f"{layer}.lora_B.weight"]
            renamed[f"{name}.alpha"] = torch.tensor(float(len(down)))
    return renamed


def load(base: BasePipeline, file: Path, name: str) -> None:
    """Load the LoRA adapter in `file` into the denoiser. Raises ModelError if it does not fit."""
    library = import_extra("diffusers", str(file))
    import_extra("peft", str(file), "diffusers")
    denoiser = base.denoiser
    loader = library.loaders.PeftAdapterMixin
    if not isinstance(denoiser, loader):  # as the models without texts
        denoiser.__class__ = type(type(denoiser).__name__, (type(denoiser), loader), {})
    with ModelError.about(file, remedy=f"give a LoRA adapter for {base.name}"):
        stored = load_file(file)
        with safe_open(file, "pt") as opened:
            settings = json.loads((opened.metadata() or {}).get(SETTINGS, "null"))
        scales = scales_as_adapter(stored)
        tensors, alphas = _to_diffusers_format(base, stored)
        own = {key for key in tensors if key.startswith(f"{base.component}.")}
        _check_layers(base, own)
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Already found a `peft_config`")
            denoiser.load_lora_adapter(
                tensors, base.component, adapter_name=name, network_alphas=alphas, metadata=settings
            )
        if scales:
            _apply_dora_scales(base, name, _to_diffusers_format(base, scales)[0])
    denoiser.requires_grad_(False).eval()
    others = sorted({key.partition(".")[0] for key in tensors.keys() - own})
    if others:
        names = ", ".join(others)
        message = f"{file}: only the denoiser's adapter is used, and not that of {names}"
        warnings.warn(message, InputWarning, stacklevel=2)


def _apply_dora_scales(base: BasePipeline, name: str, scales: dict[str, Any]) -> None:
    for key, scale in scales.items():
        if key.startswith(f"{base.component}.") and scale.any():
            layer, factor = _split_key(base, key)
            is_for_inputs = factor.startswith(("down", "A"))
            set_channel_scales(base.denoiser.get_submodule(layer), name, scale, is_for_inputs)


def _to_diffusers_format(base: BasePipeline, tensors: dict[str, Any]) -> tuple[dict[str, Any], Any]:
    """Rename an adapter's tensors to diffusers' format. Return them and their LoRA alphas."""
    if not base.has_text:
        return tensors, None
    options = {"return_alphas": True} if "Flux" in type(base.pipeline).__name__ else {}
    if base.component == "unet":
        options["unet_config"] = base.denoiser.config
    converted = base.pipeline.lora_state_dict(tensors, **options)
    tensors, alphas = converted if isinstance(converted, tuple) else (converted, None)
    return tensors, alphas or None


def _split_key(base: BasePipeline, key: str) -> tuple[str, str]:
    """Return the layer of an adapter's tensor, and the rest of its name, such as "A.weight"."""
    layer, *factor = re.split(r"[._]lora[._]", key.removeprefix(f"{base.component}."))
    layer = re.sub(r"\.processor\.(to_out)$", r".\1.0", layer).replace(".processor", "")
    return layer, "".join(factor)


def _check_layers(base: BasePipeline, keys: set[str]) -> None:
    """Raise ValueError unless every key names a LoRA matrix for a layer of the denoiser."""
    if not keys:
        raise ValueError(f"it has no adapter for a {base.component}")
    layers = {name for name, _ in base.denoiser.named_modules()}
    for key in sorted(keys):
        layer, factor = _split_key(base, key)
        if not factor or layer not in layers:
            raise ValueError(
                f"the base model has no layer for the LoRA tensor {make_printable(key)}"
            )
