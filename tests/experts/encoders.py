"""Text encoders for tests: small ones with random weights, and one that needs no library."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch

from decent.experts.encoding import texts
from decent.experts.model.captions import EmbeddingSizes, EncodedCaptions

WORDS = ["[PAD]", "[UNK]", "[EOS]", "a", "red", "blue", "shoe"]
SPECIAL = {"pad_token": "[PAD]", "unk_token": "[UNK]", "eos_token": "[EOS]"}
NUMBERS = {"vocab_size": len(WORDS), "pad_token_id": 0, "eos_token_id": 2}


def tokenizer(longest: int) -> Any:
    """A tokenizer of `WORDS`, which ends every text with [EOS]."""
    transformers = pytest.importorskip("transformers")
    from tokenizers import Tokenizer, models, pre_tokenizers, processors

    plain = Tokenizer(models.WordLevel({word: k for k, word in enumerate(WORDS)}, "[UNK]"))
    plain.pre_tokenizer = pre_tokenizers.Whitespace()
    plain.post_processor = processors.TemplateProcessing("$A [EOS]", special_tokens=[("[EOS]", 2)])
    kind = transformers.PreTrainedTokenizerFast
    return kind(tokenizer_object=plain, model_max_length=longest, **SPECIAL)


def clip(width: int, kind: str = "CLIPTextModel") -> Any:
    """A text encoder like CLIP's, for 8 tokens, with a pooled vector."""
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": width, "intermediate_size": 8, "num_attention_heads": 2}
    sizes |= {"num_hidden_layers": 2, "max_position_embeddings": 8, "projection_dim": width}
    torch.manual_seed(0)
    return getattr(transformers, kind)(transformers.CLIPTextConfig(**sizes, **NUMBERS)).eval()


def t5(width: int = 32) -> Any:
    """A text encoder like T5's, without a pooled vector."""
    transformers = pytest.importorskip("transformers")
    sizes = {"d_model": width, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 2}
    torch.manual_seed(0)
    return transformers.T5EncoderModel(transformers.T5Config(**sizes, **NUMBERS)).eval()


def save_encoder(folder: Path, model: Any) -> None:
    """Save a model with its tokenizer, as transformers does."""
    for each in (model, tokenizer(64)):
        each.save_pretrained(folder)


def stable_diffusion_3(**parts: Any) -> Any:
    """A pipeline like that of Stable Diffusion 3, whose three encoders are small."""
    diffusers = pytest.importorskip("diffusers")
    transformer = diffusers.SD3Transformer2DModel(
        sample_size=8, patch_size=2, in_channels=1, out_channels=1, num_layers=1,
        attention_head_dim=8, num_attention_heads=2, joint_attention_dim=32,
        caption_projection_dim=16, pooled_projection_dim=24, pos_embed_max_size=8,
    )  # fmt: skip
    given = {
        "transformer": transformer,
        "scheduler": diffusers.FlowMatchEulerDiscreteScheduler(),
        "vae": None,
        "text_encoder": clip(8, "CLIPTextModelWithProjection"),
        "text_encoder_2": clip(16, "CLIPTextModelWithProjection"),
        "text_encoder_3": t5(),
        "tokenizer": tokenizer(8),
        "tokenizer_2": tokenizer(8),
        "tokenizer_3": tokenizer(64),
    }
    return diffusers.StableDiffusion3Pipeline(**given | parts)


def pixart() -> Any:
    """A pipeline like PixArt's, whose transformer sees only the tokens of a text."""
    diffusers = pytest.importorskip("diffusers")
    parts = {"transformer": None, "vae": None, "scheduler": None}
    return diffusers.PixArtAlphaPipeline(text_encoder=t5(), tokenizer=tokenizer(64), **parts)


class Fake(texts.Encoder):
    """FAKE: a text encoder that is there at once. A word's token follows from its length, and the
    pooled vector from the length of the text."""

    sizes = EmbeddingSizes(tokens=3, width=4, pooled=8)

    def __init__(self, path: str = "", device: str | None = None) -> None:
        assert not path or Path(path).is_dir()
        self.asked: list[str] = []

    def encode(self, given: Sequence[str]) -> EncodedCaptions:
        self.asked += given
        words = [torch.tensor([[float(len(word))] for word in text.split()]) for text in given]
        lengths = torch.tensor([[float(len(text))] for text in given])
        tokens = [(own * torch.arange(1, 5)).cos() for own in words]
        return EncodedCaptions(tokens, (lengths * torch.arange(1, 9)).sin())

    def save(self, folder: Path) -> str:
        folder.mkdir(exist_ok=True)
        (folder / "config.json").write_text("{}")
        return texts.folder_digest(folder)
