"""Models of diffusers as experts."""

import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from decent.errors import MissingExtra, ModelError
from decent.experts import open_pipeline, sample
from decent.experts.export import export
from decent.experts.folder import store
from decent.experts.model.diffusers import Diffusers
from decent.experts.model.networks import build_network
from experts.conftest import ensemble

DIT = {"num_layers": 1, "num_attention_heads": 2, "attention_head_dim": 4, "norm_num_groups": 2}
SD3 = {
    "num_layers": 1, "num_attention_heads": 2, "attention_head_dim": 4, "joint_attention_dim": 8,
    "caption_projection_dim": 8, "pooled_projection_dim": 8, "pos_embed_max_size": 8,
}  # fmt: skip
PIXART = DIT | {"cross_attention_dim": 8}
UNET = {
    "block_out_channels": [8, 8], "down_block_types": ["DownBlock2D", "DownBlock2D"],
    "up_block_types": ["UpBlock2D", "UpBlock2D"], "norm_num_groups": 2, "layers_per_block": 1,
}  # fmt: skip
UNET_OF_TEXT = UNET | {
    "down_block_types": ["DownBlock2D", "CrossAttnDownBlock2D"], "attention_head_dim": 2,
    "up_block_types": ["CrossAttnUpBlock2D", "UpBlock2D"], "cross_attention_dim": 8,
}  # fmt: skip
SDXL = UNET_OF_TEXT | {
    "addition_embed_type": "text_time", "addition_time_embed_dim": 4,
    "projection_class_embeddings_input_dim": 32,
}  # fmt: skip
MODELS = [
    ("DiTTransformer2DModel", DIT), ("SD3Transformer2DModel", SD3), ("UNet2DModel", UNET),
    ("PixArtTransformer2DModel", PIXART), ("UNet2DConditionModel", UNET_OF_TEXT),
]  # fmt: skip
OF_TEXT = [
    ("SD3Transformer2DModel", SD3), ("PixArtTransformer2DModel", PIXART),
    ("UNet2DConditionModel", UNET_OF_TEXT), ("UNet2DConditionModel", SDXL),
]  # fmt: skip


@pytest.mark.parametrize(("model", "config"), MODELS)
def test_a_transformer_is_stored_and_loaded(
    model: str, config: dict[str, Any], tmp_path: Path
) -> None:
    diffusers = pytest.importorskip("diffusers")
    torch.manual_seed(0)
    expert = build_network("diffusers", (4, 8, 8), classes=3, model=model, config=config).eval()
    with torch.no_grad():
        for parameter in expert.parameters():
            parameter.normal_(0, 0.1)
    x, t = torch.randn(5, 4, 8, 8), torch.rand(5)
    known = torch.tensor([0, 1, 2, -1, 1])
    answer = expert(x, t, known)
    assert answer.shape == x.shape
    torch.testing.assert_close(expert(x[3:4], t[3:4]), answer[3:4], atol=1e-5, rtol=1e-4)
    assert not torch.allclose(expert(x, t), answer)
    record = store.NetworkRecord(
        network="diffusers", shape=(4, 8, 8), classes=3, options={"model": model, "config": config}
    )
    store.save(tmp_path / "expert_0", expert, record)
    torch.testing.assert_close(store.load(tmp_path / "expert_0")[0](x, t, known), answer)
    expert.model.save_pretrained(tmp_path / "theirs")
    theirs = getattr(diffusers, model).from_pretrained(tmp_path / "theirs")
    again = record.build().eval()
    again.model = theirs
    if model.startswith("DiT"):
        torch.testing.assert_close(again(x, t, known), answer)
        direct = theirs(x, timestep=1000 * t, class_labels=known % 4, return_dict=False)[0]
        torch.testing.assert_close(direct, answer)


def test_diffusers_samples_an_ensemble_of_transformers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    diffusers = pytest.importorskip("diffusers")
    code = str(tmp_path / "code")
    monkeypatch.setattr("diffusers.utils.dynamic_modules_utils.HF_MODULES_CACHE", code)
    monkeypatch.setattr(sys, "path", [*sys.path])
    expert = "diffusers", {"config": DIT | {"patch_size": 4}}
    home, out = ensemble(tmp_path / "home", "data.latent=none", expert=expert), tmp_path / "out"
    out.mkdir()
    export(home, out)
    noise = torch.randn(3, 1, 8, 8)
    pipeline = diffusers.DiffusionPipeline.from_pretrained(out, trust_remote_code=True)
    theirs = pipeline(latents=noise, output_type="latent", return_dict=False)[0]
    torch.testing.assert_close(theirs, sample(open_pipeline(home).ensemble(), noise, steps=5).x)


def test_unknown_classes_are_refused() -> None:
    pytest.importorskip("diffusers")
    with pytest.raises(ModelError, match="no model"):
        build_network("diffusers", (4, 8, 8), model="Nothing")
    with pytest.raises(ModelError, match="configuration"):
        build_network("diffusers", (4, 8, 8), config={"nonsense": 1})
    with pytest.raises(ModelError, match="router"):
        build_network("diffusers", (4, 8, 8), outputs=3)


def test_without_diffusers_the_error_has_a_remedy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "diffusers", None)
    with pytest.raises(MissingExtra, match="pip install diffusers"):
        build_network("diffusers", (4, 8, 8))


def test_a_transformer_drops_no_labels_itself() -> None:
    """The trainer drops them, and sampling without a label uses the same row."""
    pytest.importorskip("diffusers")
    torch.manual_seed(0)
    expert = build_network(
        "diffusers", (4, 8, 8), classes=3, model="DiTTransformer2DModel", config=DIT
    )
    x, t, labels = torch.randn(64, 4, 8, 8), torch.rand(64), torch.randint(3, (64,))
    with torch.no_grad():
        torch.testing.assert_close(expert.train()(x, t, labels), expert.eval()(x, t, labels))


def with_drawn_weights(module: torch.nn.Module) -> torch.nn.Module:
    """Draw all weights, so that no layer returns 0."""
    with torch.no_grad():
        for parameter in module.parameters():
            parameter.normal_(0, 0.3)
    return module.eval()


@pytest.mark.parametrize("pooled", [0, 5, 12])
@pytest.mark.parametrize(("model", "config"), OF_TEXT)
def test_captions_are_tokens_and_a_pooled_vector(
    model: str, config: dict[str, Any], pooled: int
) -> None:
    """Padding does not count where the model takes a mask, and −1 equals no caption."""
    pytest.importorskip("diffusers")
    torch.manual_seed(0)
    text = {"tokens": 4, "width": 6, "pooled": pooled}
    made = build_network("diffusers", (4, 8, 8), model=model, config=config, text=text)
    assert isinstance(made, Diffusers)
    assert all(not parameter.any() for name, parameter in made.named_parameters() if "no_" in name)
    expert = with_drawn_weights(made)
    x, t, captions = torch.randn(3, 4, 8, 8), torch.rand(3), torch.randn(3, 5, max(6, pooled))
    captions[1, 3:] = -1
    captions[2] = -1
    with torch.no_grad():
        answer = expert(x, t, captions)
        torch.testing.assert_close(expert(x, t)[2], answer[2])
        assert not torch.allclose(expert(x, t)[0], answer[0])
        if made.takes_mask:
            torch.testing.assert_close(expert(x[1:2], t[1:2], captions[1:2, :3]), answer[1:2])
        if made.pooled_size:
            captions[0, 0, 0] += 1
            assert not torch.allclose(expert(x, t, captions)[0], answer[0])


def test_captions_may_be_vectors() -> None:
    pytest.importorskip("diffusers")
    made = build_network("diffusers", (4, 8, 8), model="SD3Transformer2DModel", config=SD3, text=6)
    expert = with_drawn_weights(made)
    x, t, vectors = torch.randn(2, 4, 8, 8), torch.rand(2), torch.randn(2, 6)
    vectors[1] = -1
    with torch.no_grad():
        answer = expert(x, t, vectors)
        torch.testing.assert_close(expert(x, t, vectors[:, None].expand(2, 2, 6)), answer)
        torch.testing.assert_close(expert(x, t)[1], answer[1])


def test_a_model_without_text_refuses_captions() -> None:
    pytest.importorskip("diffusers")
    with pytest.raises(ModelError, match="takes no captions"):
        build_network("diffusers", (4, 8, 8), config=DIT, text=6)
