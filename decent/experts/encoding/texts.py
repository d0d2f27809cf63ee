"""Text encoders, which turn captions into the embeddings that condition the networks.

    "transformers:PATH"    one encoder of transformers with its tokenizer: T5, CLIP, BERT and others
    "diffusers:PATH"       the encoders of a text-to-image pipeline, through its `encode_prompt`, so
                           that captions are what its transformer or UNet was trained with

A copy of the encoders is stored in the ensemble's folder, to encode the texts that samples are
drawn for.
"""

import json
import math
import warnings
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import torch
import xxhash
from torch import Tensor

from decent.errors import ConfigError, TaskError
from decent.experts.data.cache import link_or_copy
from decent.experts.encoding import caption_file
from decent.experts.encoding.prompts import (
    encode_prompts,
    encode_vectors,
    encode_with_model,
    encode_with_pipeline,
    make_text_pipeline,
    max_sequence_length,
)
from decent.experts.extras import check_model_path
from decent.experts.model.captions import EmbeddingSizes, EncodedCaptions, join_captions
from decent.experts.model.loading import import_quietly
from decent.experts.model.records import ROUTER, is_trained, read_record
from decent.files import digests
from decent.files.writing import write_json
from decent.model.devices import best_device, find_device, inference_dtype

PRETRAINED = "transformers:"
PIPELINE = "diffusers:"
INDEX = "model_index.json"
"""the file that lists the parts of a pipeline"""
TEXT_COMPONENTS = ("text_encoder", "tokenizer")
"""how the names of the components begin that encode texts"""
PICKLED = (".bin", ".pt", ".pth", ".ckpt")
Index = dict[str, Any]
"""the parts of a pipeline, each with its library and class"""


class Encoder:
    """The base class of text encoders, which turn captions into embeddings."""

    sizes: EmbeddingSizes
    """sizes of its captions"""
    longest: float = math.inf
    """number of tokens from which on texts are truncated, if it is known"""

    def encode(self, texts: Sequence[str]) -> EncodedCaptions:
        """Encode `texts`. Long ones are truncated."""
        raise NotImplementedError

    def __call__(self, texts: Iterable[Any]) -> Tensor:
        """Return the padded embeddings [n, 1 + T, W] of `texts`, which may be bytes."""
        return encode_prompts(self.encode, texts, self.sizes)

    def save(self, folder: Path) -> str:
        """Write the encoder to `folder` and return its digest."""
        raise NotImplementedError

    def save_parts(self, folder: Path) -> Index:
        """Save each encoder and tokenizer in a subfolder. Return their model_index.json entries."""
        raise NotImplementedError


class TextEncoder(Encoder):
    """The text encoder that transformers loads from `path`, by default on the best device.

    Raises MissingExtra if transformers is not installed, and ConfigError if `path` is not a text
    encoder.
    """

    def __init__(self, path: str, device: str | None = None) -> None:
        place = find_device(device or best_device())
        library = import_quietly("transformers", f"the text encoder {path}")
        remedy = "give a text encoder of transformers with its tokenizer"
        with ConfigError.about(path, remedy=remedy):
            check_model_path(path)
            config = library.AutoConfig.from_pretrained(path)
            self.tokenizer: Any = library.AutoTokenizer.from_pretrained(path)
            self.model, found = library.AutoModelForTextEncoding.from_pretrained(
                path, config=getattr(config, "text_config", config), output_loading_info=True
            )
            if found["missing_keys"]:  # they would get random values
                raise ValueError(f"its weights lack {min(found['missing_keys'])}")
            self.model.eval().to(place)
            self.longest = max_sequence_length(self.model, self.tokenizer)
            self.sizes = self.encode(["a text"]).sizes()

    def encode(self, texts: Sequence[str]) -> EncodedCaptions:
        return encode_with_model(self.model, self.tokenizer, texts)

    def save(self, folder: Path) -> str:
        for each in (self.model, self.tokenizer):
            each.save_pretrained(folder)
        return folder_digest(folder)

    def save_parts(self, folder: Path) -> Index:
        parts = {"text_encoder": self.model, "tokenizer": self.tokenizer}
        for name, part in parts.items():
            part.save_pretrained(folder / name)
        return {name: ["transformers", type(part).__name__] for name, part in parts.items()}


class VectorEncoder(TextEncoder):
    """A text encoder for networks that get one vector for each caption, as in earlier releases."""

    def __call__(self, texts: Iterable[Any]) -> Tensor:
        """Return the vectors [n, E] of `texts`, which may be bytes."""
        return encode_vectors(self.encode, texts)


def _refuse_custom_code(folder: Path, index: dict[str, Any]) -> None:
    """Raise ValueError if diffusers would load the pipeline, or one of its text encoders, from a
    Python file in its folder. `index` is the content of `model_index.json`."""
    files = [
        folder / name / f"{value[0]}.py"
        for name, value in index.items()
        if name.startswith(TEXT_COMPONENTS) and isinstance(value, list)
    ]
    if isinstance(index.get("_class_name"), list) or any(file.exists() for file in files):
        raise ValueError("this pipeline needs custom code, which decent does not run")


class PipelineEncoder(Encoder):
    """Embeds captions with the text encoders of the diffusers pipeline at `path`.

    They run on `device`, or else on a GPU if there is one, in bfloat16 where that is supported.

    Nothing else of the pipeline is loaded. Raises MissingExtra if diffusers or transformers is not
    installed, and ConfigError if `path` is not a pipeline that encodes texts.
    """

    def __init__(self, path: str, device: str | None = None) -> None:
        place = find_device(device or best_device())
        import_quietly("transformers", f"the text encoder {path}")
        library = import_quietly("diffusers", f"the text encoder {path}")
        with ConfigError.about(path, remedy="give a text-to-image pipeline of diffusers"):
            check_model_path(path)
            index = library.DiffusionPipeline.load_config(path)
            parts = {name: value for name, value in index.items() if isinstance(value, list)}
            self.index = {
                name: value
                for name, value in parts.items()
                if name.startswith(TEXT_COMPONENTS) and value[0] is not None
            }
            self.others = sorted(parts.keys() - self.index.keys())
            others = dict.fromkeys(self.others)
            if not Path(path).is_dir():
                path = library.DiffusionPipeline.download(path, **others)
            self.folder = Path(path)
            _refuse_custom_code(self.folder, index)
            dtype = inference_dtype(place)
            with warnings.catch_warnings():  # its new name is unknown to older versions
                warnings.filterwarnings("ignore", "`torch_dtype` is deprecated")
                loaded = library.DiffusionPipeline.from_pretrained(
                    path, torch_dtype=dtype, **others
                )
            self.name = type(loaded).__name__
            if not hasattr(loaded, "encode_prompt"):
                raise ValueError(f"{self.name} does not encode texts")
            self.configs = {
                name: json.loads(file.read_text())
                for name in self.others
                if (file := self.folder / name / "config.json").is_file()
            }
            own = {name: getattr(loaded, name) for name in self.index}
            made = make_text_pipeline(type(loaded), own, self.configs)
            self._empty_is_zero = bool(loaded.config.get("force_zeros_for_empty_prompt"))
            self.pipeline = made.to(place, dtype)
            self.sizes = self.encode(["a text"]).sizes()

    def encode(self, texts: Sequence[str]) -> EncodedCaptions:
        return encode_with_pipeline(self.pipeline, texts)

    def empty_caption(self, sizes: EmbeddingSizes) -> Tensor:
        """Return the unconditional embedding [1 + T, W] for classifier-free guidance."""
        [rows] = self.encode([""]).rows()
        if self._empty_is_zero:
            rows = torch.zeros_like(rows)
        return join_captions([rows[: 1 + sizes.tokens]], sizes)[0]

    def save(self, folder: Path) -> str:
        self._link_parts(folder)
        for name, config in self.configs.items():
            write_json(folder / name / "config.json", config)
        left_out = {name: [None, None] for name in self.others}
        write_json(folder / INDEX, {"_class_name": self.name, **self.index, **left_out})
        return folder_digest(folder)

    def save_parts(self, folder: Path) -> Index:
        self._link_parts(folder)
        return {**self.index, "text_pipeline": self.name, "text_configs": self.configs}

    def _link_parts(self, folder: Path) -> None:
        """Link or copy the files of the encoders and tokenizers."""
        for name in self.index:
            files = [file for file in sorted((self.folder / name).rglob("*")) if file.is_file()]
            is_safe = any(file.suffix == ".safetensors" for file in files)
            for file in files:
                target = folder / file.relative_to(self.folder)
                if not (is_safe and file.suffix in PICKLED):
                    target.parent.mkdir(parents=True, exist_ok=True)
                    link_or_copy(file.resolve(), target)  # of a cache, it is a link itself


def load_pretrained_encoder(text: str, device: str | None = None) -> Encoder:
    """Load the text encoder that `data.text` names. Raises ConfigError for an invalid name."""
    if text.startswith(PRETRAINED):
        return TextEncoder(text.removeprefix(PRETRAINED), device)
    if text.startswith(PIPELINE):
        return PipelineEncoder(text.removeprefix(PIPELINE), device)
    raise ConfigError(
        f"data.text = {text!r} is not a text encoder",
        remedy='use the form "transformers:PATH" for an encoder of transformers, or '
        '"diffusers:PATH" for the encoders of a text-to-image pipeline',
    )


def load(folder: Path, expected: str, device: str | None = None) -> Encoder:
    """Load an ensemble's text encoder, set to the embedding sizes that were used in training.

    Raises TaskError if its digest is not `expected`.
    """
    if not expected:
        raise ConfigError(
            "--text needs an ensemble that was trained on captions",
            remedy="partition with data.text",
        )
    with TaskError.about(folder, remedy="copy the ensemble's text encoder there"):
        if (found := folder_digest(folder)) != expected:
            raise ValueError(f"the text encoder has the digest {found}, not {expected}")
    sizes = caption_file.read_sizes(folder.parent) or _router_caption_sizes(folder.parent)
    if sizes is None:
        return VectorEncoder(str(folder), device)
    encoder = PipelineEncoder if (folder / INDEX).exists() else TextEncoder
    made = encoder(str(folder), device)
    made.sizes = sizes
    return made


def _router_caption_sizes(folder: Path) -> EmbeddingSizes | None:
    """Read the caption embedding sizes from the router's config; None if it takes no tokens."""
    if not is_trained(folder, ROUTER):
        return None
    text = read_record(folder / ROUTER).options.get("text")
    return EmbeddingSizes(**text) if isinstance(text, dict) else None


def folder_digest(folder: Path) -> str:
    """Return the digest of all files in `folder`, in the order of their names."""
    files = sorted(path for path in folder.rglob("*") if path.is_file())
    return xxhash.xxh3_128_hexdigest("".join(map(digests.compute_digest, files)).encode())
