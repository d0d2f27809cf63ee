"""Text encoders: captions have the same rows as the models that encode them, and do not depend on
other captions."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from decent.errors import ConfigError
from decent.experts.encoding import texts
from decent.experts.model.captions import EncodedCaptions, join_captions
from experts import encoders

MODELS: dict[str, Callable[[], Any]] = {"clip": lambda: encoders.clip(8), "t5": encoders.t5}


@pytest.mark.parametrize("kind", MODELS)
def test_captions_have_the_tokens_of_the_encoder(tmp_path: Path, kind: str) -> None:
    model = MODELS[kind]()
    encoders.save_encoder(tmp_path, model)
    found = texts.load_pretrained_encoder(f"transformers:{tmp_path}")
    found.sizes = found.sizes._replace(tokens=6)
    captions = found(["a red shoe", b"a blue shoe", "", "a " * 900])
    assert captions.shape == (4, 7, found.sizes.width)
    ids = torch.tensor([[3, 4, 6, 2]])
    with torch.no_grad():
        answer = model(input_ids=ids)
    tokens = answer.last_hidden_state[0]
    pooled = answer.pooler_output[0] if kind == "clip" else tokens.mean(0)
    close = {"atol": 2e-3, "rtol": 2e-3}  # they are stored in half precision
    torch.testing.assert_close(captions[0, 1:5], tokens, **close)
    torch.testing.assert_close(captions[0, 0], pooled, **close)
    assert (captions == -1).all(2).sum(1).tolist() == [2, 2, 7, 0]
    torch.testing.assert_close(found(["a red shoe"]), captions[:1], **close)


@pytest.mark.parametrize("without_t5", [False, True])
def test_captions_are_those_of_the_pipeline(tmp_path: Path, without_t5: bool) -> None:
    """Stable Diffusion 3 sees its padding, and zeros in place of a missing T5."""
    parts = {"text_encoder_3": None, "tokenizer_3": None} if without_t5 else {}
    pipeline = encoders.stable_diffusion_3(**parts)
    pipeline.save_pretrained(tmp_path / "sd3")
    tokens, _, pooled, _ = pipeline.encode_prompt("a red shoe", None, None)
    found = texts.load_pretrained_encoder(f"diffusers:{tmp_path / 'sd3'}")
    assert found.sizes == (8 + 256, 32, 24)
    digest = found.save(tmp_path / "copy")
    assert not (tmp_path / "copy" / "transformer" / "diffusion_pytorch_model.safetensors").exists()
    assert found.save(tmp_path / "copy") == digest
    again = texts.PipelineEncoder(str(tmp_path / "copy"))
    for encoder in (found, again):
        captions = encoder(["a blue shoe", "a red shoe"])
        torch.testing.assert_close(captions[1, 1:], tokens[0], atol=2e-3, rtol=2e-3)
        torch.testing.assert_close(captions[1, 0, :24], pooled[0], atol=2e-3, rtol=2e-3)
        assert (captions[:, 0, 24:] == 0).all()


def test_tokens_that_a_pipeline_masks_are_padding(tmp_path: Path) -> None:
    pipeline = encoders.pixart()
    pipeline.save_pretrained(tmp_path)
    tokens, mask, _, _ = pipeline.encode_prompt("a red shoe", False)
    found = texts.load_pretrained_encoder(f"diffusers:{tmp_path}")
    assert found.sizes == (3, 32, 0)
    found.sizes = found.sizes._replace(tokens=5)
    [caption] = found(["a red shoe"])
    torch.testing.assert_close(caption[1:5], tokens[0, mask[0].bool()], atol=2e-3, rtol=2e-3)
    assert (caption[5] == -1).all()


@pytest.mark.parametrize("name", ["clip", "transformers:missing", "diffusers:missing", "mlp:x"])
def test_unknown_encoders_are_refused(name: str) -> None:
    if ":" in name:
        pytest.importorskip("diffusers")
        pytest.importorskip("transformers")
    with pytest.raises(ConfigError):
        texts.load_pretrained_encoder(name)


def test_rows_have_the_larger_width() -> None:
    tokens = [torch.ones(2, 3), torch.ones(1, 3)]
    encoded = EncodedCaptions(tokens, torch.full((2, 5), 2.0))
    assert encoded.sizes() == (2, 3, 5)
    batch = join_captions(encoded.rows(), encoded.sizes())
    padded = [1.0, 1.0, 1.0, 0.0, 0.0]
    assert batch.tolist() == [[[2.0] * 5, padded, padded], [[2.0] * 5, padded, [-1.0] * 5]]
    mean = EncodedCaptions([torch.tensor([[1.0], [3.0]])], None).rows()
    assert mean[0].tolist() == [[2.0], [1.0], [3.0]]


@pytest.mark.parametrize(("key", "place"), [("_class_name", "."), ("text_encoder", "text_encoder")])
def test_code_in_the_folder_of_a_pipeline_is_not_run(key: str, place: str, tmp_path: Path) -> None:
    (tmp_path / place).mkdir(exist_ok=True)
    (tmp_path / place / "theirs.py").write_text("raise SystemExit('it has run')")
    index = {"_class_name": "StableDiffusionPipeline", key: ["theirs", "Theirs"]}
    (tmp_path / "model_index.json").write_text(json.dumps(index))
    with pytest.raises(ConfigError, match="custom code, which decent does not run"):
        texts.PipelineEncoder(str(tmp_path))
