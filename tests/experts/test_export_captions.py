"""Exported ensembles of diffusers' own models draw the same images for a text as decent does, where
decent is not installed."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from cli.conftest import decent
from safetensors.torch import load_file, save_file

from decent.experts import open_pipeline, sample
from decent.experts.encoding import texts
from decent.experts.folder import store
from decent.experts.model.records import STUDENT
from experts import encoders
from experts.conftest import ensemble

SEED = 5
SHAPE = (1, 8, 8)
SD3 = {
    "patch_size": 2, "num_layers": 1, "attention_head_dim": 8, "num_attention_heads": 2,
    "caption_projection_dim": 16, "pos_embed_max_size": 8,
}  # fmt: skip
UNET = {
    "block_out_channels": [8, 8], "down_block_types": ["DownBlock2D", "DownBlock2D"],
    "up_block_types": ["UpBlock2D", "UpBlock2D"], "norm_num_groups": 4, "layers_per_block": 1,
}  # fmt: skip
CALLS: dict[str, list[dict[str, Any]]] = {
    "sd3": [
        {"prompt": "a red shoe"},
        {"prompt": ["a red shoe", "a blue shoe"], "guidance_scale": 3.0},
        {"prompt": "a red shoe", "guidance_scale": 3.0, "negative_prompt": "a blue shoe"},
        {"prompt": ""},
    ],
    "t5": [{"prompt": "a red shoe", "guidance_scale": 2.0}, {"prompt": "a " * 99}],
    "unet": [{}, {"strategy": "full"}],
    "student": [{"prompt": "a red shoe"}, {"prompt": "a blue shoe", "guidance_scale": 3.0}],
}
"""by the name of an ensemble, or of the student of the first one"""
ALONE = """
import json, re, sys
from pathlib import Path
sys.path = [each for each in sys.path if not Path(each, "decent", "experts").exists()]
import torch
from safetensors.torch import load_file, save_file

for name, calls in json.loads(sys.argv[2]).items():
    exec(re.search("```python\\n(.*?)```", Path(name, "README.md").read_text(), re.S)[1])
    noise = load_file("noise")["x"]
    drawn = {}
    for number, call in enumerate(calls):
        generator = torch.Generator().manual_seed(int(sys.argv[1]))
        images = pipeline(latents=noise, generator=generator, output_type="pt", **call).images
        drawn[str(number)] = images.contiguous()
    save_file(drawn, f"{name}.drawn")
try:
    import decent.experts
except ModuleNotFoundError:
    print("alone")
"""


def captioned(home: Path, text: str, name: str, options: dict[str, Any]) -> Path:
    """An ensemble of images with two captions. The router is a small network of decent's own."""
    images = np.random.default_rng(0).integers(0, 256, (60, *SHAPE), np.uint8)
    data = home.with_suffix(".npz")
    np.savez(data, x=images, texts=np.array(["a red shoe", "a blue shoe"] * 30))
    encoder = texts.load_pretrained_encoder(text)
    own = {"text": encoder.sizes._replace(tokens=max(4, encoder.sizes.tokens))._asdict()}
    given = f"data.source={data}", f"data.text={text}", "data.latent=none"
    router = "mlp", {"width": 8, "depth": 1, **own}
    return ensemble(home, *given, expert=(name, options | own), router=router)


@pytest.fixture(scope="module")
def homes(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    home = tmp_path_factory.mktemp("ensembles")
    encoders.stable_diffusion_3().save_pretrained(home / "pipeline")
    encoders.save_encoder(home / "encoder", encoders.t5())
    sd3 = {"model": "SD3Transformer2DModel", "config": SD3}
    unet = "diffusers", {"model": "UNet2DModel", "config": UNET}
    dit = {"width": 8, "depth": 1, "heads": 2}
    first = captioned(home / "sd3", f"diffusers:{home / 'pipeline'}", "diffusers", sd3)
    store.save(first / STUDENT, *store.load(first / store.expert_name(1)))
    return {
        "sd3": first,
        "student": first,
        "t5": captioned(home / "t5", f"transformers:{home / 'encoder'}", "dit", dit),
        "unet": ensemble(home / "unet", "data.latent=none", expert=unet),
    }


def expected(home: Path, name: str, noise: torch.Tensor, call: dict[str, Any]) -> torch.Tensor:
    """What decent draws, as diffusers gives images."""
    pipeline = open_pipeline(home)
    condition = None
    if "prompt" in call:
        prompt = call["prompt"]
        encoder = texts.load(home / store.TEXT, pipeline.manifest.text)
        condition = encoder([prompt] * len(noise) if isinstance(prompt, str) else prompt)
    model: torch.nn.Module = pipeline.ensemble(call.get("strategy"))
    if name == "student":
        model = store.load(home / name)[0]
    seed = int(torch.randint(2**31, (), generator=torch.Generator().manual_seed(SEED)))
    guidance = call.get("guidance_scale", 1.0)
    drawn = sample(model, noise, 5, condition=condition, guidance=guidance, seed=seed)
    return (pipeline.latent.decode(drawn.x) / 2 + 0.5).clamp(0, 1)


@pytest.mark.long
def test_exported_ensembles_draw_the_same_for_a_text(
    homes: dict[str, Path], tmp_path: Path
) -> None:
    for name, home in homes.items():
        options = ["--student"] if name == "student" else []
        done = decent("experts", "export", home, "-o", tmp_path / name, *options)
        assert done.exit_code == 0, done.output
    noise = torch.randn(2, *SHAPE)
    save_file({"x": noise}, tmp_path / "noise")
    done = subprocess.run(
        [sys.executable, "-c", ALONE, str(SEED), json.dumps(CALLS)],
        cwd=tmp_path,
        env={**os.environ, "HF_HOME": str(tmp_path / "cache"), "HF_HUB_OFFLINE": "1"},
        check=True,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert done.stdout == "alone\n"
    for name, home in homes.items():
        drawn = load_file(tmp_path / f"{name}.drawn")
        for number, call in enumerate(CALLS[name]):
            if "negative_prompt" in call:
                assert not torch.allclose(drawn[str(number)][0], drawn["1"][0], atol=1e-3)
                continue
            theirs = expected(home, name, noise, call)
            assert theirs.std() > 0.1
            torch.testing.assert_close(drawn[str(number)], theirs, atol=1e-4, rtol=1e-4)
    assert not torch.allclose(load_file(tmp_path / "sd3.drawn")["0"][0], torch.zeros(SHAPE))
