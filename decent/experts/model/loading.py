"""Load diffusers models and pipelines from a folder, the hub or one file, and quantise them."""

import warnings
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import nn

from decent.errors import ConfigError
from decent.experts.extras import check_model_path
from decent.extras import import_extra

PIPELINES = (
    "DDPMPipeline",
    "DDIMPipeline",
    "StableDiffusionPipeline",
    "StableDiffusionXLPipeline",
    "StableDiffusion3Pipeline",
    "FluxPipeline",
)
"""those whose conventions the tests compare with diffusers"""
LIBRARIES = (None, "diffusers", "transformers", "stable_diffusion")
"""where the parts of a pipeline may come from; anything else is code in its folder"""
VARIANTS = (None, "fp16", "bf16")
"""variants of the weights, in the order in which they are tried"""


def import_diffusers() -> Any:
    """Import diffusers. Raises ConfigError if it is not installed."""
    return import_extra("diffusers", "an expert of a pretrained model")


def import_quietly(package: str, what: str, extra: str = "") -> Any:
    """Import diffusers or transformers, and turn off its progress bars and logged warnings."""
    library = import_extra(package, what, extra)
    library.utils.logging.disable_progress_bar()
    library.utils.logging.set_verbosity_error()  # they warn of every unused weight and long text
    return library


def load_any_variant(kind: Any, name: str, **options: Any) -> Any:
    """Call `kind.from_pretrained` for safetensors, falling back to fp16 and bf16 weight files."""
    errors = []
    for variant in VARIANTS:
        try:
            return kind.from_pretrained(name, variant=variant, use_safetensors=True, **options)
        except (OSError, ValueError) as error:
            errors.append(error)
    raise errors[0]


def load_pipeline(name: str, dtype: torch.dtype) -> Any:
    """Return the pipeline in a folder or a file, or with this name on the hub.

    Raises ConfigError if it cannot be loaded, or is not one of the `PIPELINES`.
    """
    for package in ("diffusers", "transformers"):
        import_quietly(package, "an expert of a pretrained model", "diffusers")
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the libraries warn of their own deprecated arguments
        if Path(name).is_file():
            return _load_single_file(Path(name), dtype)
        remedy = "give a pipeline's folder, its name on the hub, or a .safetensors file"
        with ConfigError.about(f"the base {name}", remedy=remedy):
            check_model_path(name)
            return _load_folder(name, dtype)


def _load_folder(name: str, dtype: torch.dtype, **parts: nn.Module) -> Any:
    """Load a diffusers pipeline, reusing the components in `parts` instead of loading them."""
    kind, index = _read_index(name)
    absent = {part: None for part, value in index.items() if value == [None, None]}
    return load_any_variant(kind, name, torch_dtype=dtype, **absent, **parts)


def _load_single_file(file: Path, dtype: torch.dtype) -> Any:
    """Load a pipeline from a single-file checkpoint.

    Configurations and tokenizers come from the folder of the same name, or from the model on the
    hub that diffusers recognises in the file. For a transformer, so do all other components.
    """
    if file.suffix != ".safetensors":
        raise ConfigError(
            f"the base model {file} is not a .safetensors file, and decent opens no pickles",
            remedy="download the model as safetensors",
        )
    library = import_diffusers()
    source = str(file.with_suffix(""))
    with ConfigError.about(f"the base {file}", remedy="download it again"):
        tensors = load_file(file)
    if not Path(source).is_dir():
        found = library.loaders.single_file_utils.fetch_diffusers_config(tensors)
        source = found["pretrained_model_name_or_path"]
    del tensors
    remedy = f"put the pipeline that it was made from into the folder {file.with_suffix('')}"
    with ConfigError.about(f"the base {file}, with the settings of {source}", remedy=remedy):
        kind, index = _read_index(source)
        options = {"config": source, "torch_dtype": dtype}
        if "transformer" not in index:
            return kind.from_single_file(str(file), **options)
        load = getattr(library, index["transformer"][1]).from_single_file
        transformer = load(str(file), subfolder="transformer", **options)
        return _load_folder(source, dtype, transformer=transformer)


def _read_index(name: str) -> tuple[Any, dict[str, Any]]:
    """Return the class of a pipeline, and the list of its parts."""
    library = import_diffusers()
    index = library.DiffusionPipeline.load_config(name)
    kind = index.get("_class_name")
    if kind not in PIPELINES:
        raise ConfigError(
            f"{name} is a {kind}, whose timesteps and predictions decent does not know",
            remedy=f"choose a model for one of {', '.join(PIPELINES)}",
        )
    for part, value in index.items():
        is_part = isinstance(value, list) and not part.startswith("_")
        if is_part and (value[0] not in LIBRARIES or any(Path(name, part).glob("*.py"))):
            raise ConfigError(f"the {part} of {name} needs custom code, which decent does not run")
    return getattr(library, kind), index


def quantise(denoiser: nn.Module, device: torch.device) -> None:
    """Store the linear layers in the denoiser's blocks in 4 bits (NF4). Only one at a time is on
    the `device` unquantised."""
    layers = import_extra("bitsandbytes", "a base in 4 bits").nn
    names = [name for name, each in denoiser.named_modules() if type(each) is nn.Linear]
    for name in (each for each in names if "block" in each):
        linear: Any = denoiser.get_submodule(name)
        small = layers.LinearNF4(
            linear.in_features, linear.out_features, False, linear.weight.dtype, device="meta"
        )
        small.weight = layers.Params4bit(linear.weight.data, quant_type="nf4", module=small)
        small.bias = linear.bias
        small.support_avx512bf16_for_cpu = False  # a layout for some sizes only, and no training
        denoiser.set_submodule(name, small.to(device).cpu())
