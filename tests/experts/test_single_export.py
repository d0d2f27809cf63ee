"""The student and the dense model, exported to diffusers, give the same samples without decent."""

import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from cli.conftest import decent
from PIL import Image
from safetensors.torch import load_file, save_file

from decent.experts import sample
from decent.experts.folder import store
from decent.experts.model import networks
from experts.conftest import ensemble

DIT = ("dit", {"width": 8, "depth": 1, "heads": 2})
UNET = {
    "model": "UNet2DModel",
    "config": {
        "block_out_channels": [8, 8],
        "down_block_types": ["DownBlock2D", "DownBlock2D"],
        "up_block_types": ["UpBlock2D", "UpBlock2D"],
        "norm_num_groups": 4,
        "layers_per_block": 1,
    },
}
TRANSFORMER = {
    "model": "DiTTransformer2DModel",
    "config": {
        "num_attention_heads": 2, "attention_head_dim": 4, "num_layers": 1, "patch_size": 4,
        "norm_num_groups": 2,
    },
}  # fmt: skip
ALONE = """
import os, re, sys
from pathlib import Path
for library in ("decent", "accelerate", "peft", "transformers", "scipy"):
    sys.modules[library] = None  # as if it were not installed
import torch
import diffusers.models.modeling_utils
from safetensors.torch import load_file, save_file

for folder in sys.stdin:  # the libraries are imported once, and each folder gets a fork
    if not os.fork():
        break
    print(os.wait()[1], flush=True)
else:
    sys.exit()

os.dup2(2, 1)
os.chdir(folder.strip())
noise = load_file("noise")["x"]
torch.randn = lambda *shape, **options: noise
code = re.search("```python\\n(.*?)```", Path("out", "README.md").read_text(), re.S)[1]
exec(code.replace("set_timesteps(5)", "set_timesteps(200)"))
if "pipeline" in globals():
    given = {"class_labels": [0, 1, 2, 3], "guidance_scale": 2.0, "output_type": "pt"}
    images = pipeline(latents=noise, **given).images * 2 - 1
save_file({"x": images.contiguous()}, "drawn")
os._exit(0)
"""
Draw = Callable[[Path, torch.Tensor], None]


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Three experts that know ten classes; they have no student yet."""
    folder = tmp_path_factory.mktemp("single") / "digits"
    shift = "sampling.shift=2"
    return ensemble(folder, "data.latent=none", shift, classes=10, expert=DIT, router=DIT)


def add(
    home: Path, name: str, network: str, options: dict[str, Any], size: float = 0.2
) -> torch.nn.Module:
    """Store a network with drawn weights of this `size` as the student or dense model."""
    torch.manual_seed(0)
    module = networks.build_network(network, (1, 8, 8), 10, **options)
    with torch.no_grad():
        for parameter in module.parameters():
            parameter.normal_(0, size)
    store.save(home / name, module, store.NetworkRecord(network, (1, 8, 8), 10, options=options))
    return module.eval()


@pytest.fixture(scope="module")
def draw_alone(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Draw]:
    """Return a function that runs the code of an exported README in a process without decent."""
    pytest.importorskip("diffusers")
    hub = {"HF_HOME": str(tmp_path_factory.mktemp("cache")), "HF_HUB_OFFLINE": "1"}
    with subprocess.Popen(
        [sys.executable, "-c", ALONE],
        env=os.environ | hub,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as server:

        def draw(folder: Path, noise: torch.Tensor) -> None:
            assert server.stdout is not None
            save_file({"x": noise}, folder / "noise")
            print(folder, file=server.stdin, flush=True)
            assert server.stdout.readline() == "0\n"

        yield draw


@pytest.mark.long(unless=["--dense-diffusers-options1"])
@pytest.mark.parametrize(
    ("option", "network", "options"),
    [
        ("--student", "diffusers", UNET),
        ("--dense", "diffusers", TRANSFORMER),
        ("--student", *DIT),
    ],
)
def test_an_exported_model_gives_the_same_samples(
    home: Path, tmp_path: Path, draw_alone: Draw, option: str, network: str, options: dict[str, Any]
) -> None:
    module = add(home, option.removeprefix("--"), network, options)
    done = decent("experts", "export", home, option, "-o", tmp_path / "out")
    assert done.exit_code == 0, done.output
    noise = torch.randn(4, 1, 8, 8, generator=torch.Generator().manual_seed(1))
    draw_alone(tmp_path, noise)
    drawn = load_file(tmp_path / "drawn")["x"]
    labels = torch.zeros(4, dtype=torch.int64) if network == "diffusers" else torch.arange(4)
    guidance = 1.0 if network == "diffusers" else 2.0
    latents = sample(module, noise, 5, condition=labels, guidance=guidance, shift=2).x
    expected = store.load_latent(home / "latent").decode(latents)
    if network != "diffusers":
        expected = expected.clamp(-1, 1)
    assert expected.std() > 0.1
    torch.testing.assert_close(drawn, expected, atol=1e-3, rtol=1e-3)
    with Image.open(tmp_path / "image.png") as image:
        assert image.size == (8, 8)
    assert re.search(r"0 to 9", (tmp_path / "out" / "README.md").read_text())


@pytest.mark.long
def test_a_model_with_a_noise_schedule_is_exported_with_it(
    home: Path, tmp_path: Path, draw_alone: Draw
) -> None:
    """A model that always predicts v = 0 turns on the unit circle, from noise to the same data."""
    schedule = {"prediction_type": "v_prediction", "clip_sample": False}
    module = add(home, "student", "diffusers", UNET | {"schedule": schedule, "scale": 0.5}, 0.0)
    done = decent("experts", "export", home, "--student", "-o", tmp_path / "out")
    assert done.exit_code == 0, done.output
    noise = torch.randn(4, 1, 8, 8, generator=torch.Generator().manual_seed(1))
    draw_alone(tmp_path, noise)
    scale = store.load_latent(home / "latent").scale
    expected = scale * sample(module, noise, 200).x
    torch.testing.assert_close(expected, 2 * scale * noise, atol=0.1, rtol=0.05)
    torch.testing.assert_close(load_file(tmp_path / "drawn")["x"], expected, atol=0.1, rtol=0.05)


def test_adapters_are_merged(home: Path, tmp_path: Path, draw_alone: Draw) -> None:
    pytest.importorskip("peft")
    options = TRANSFORMER | {"lora": 2}
    module = networks.build_network("diffusers", (1, 8, 8), 10, **options).eval()
    with torch.no_grad():
        for parameter in module.parameters():
            parameter.normal_(0, 0.2)
    base = {
        name.removeprefix("model.").replace(".base_layer.", "."): tensor
        for name, tensor in module.state_dict().items()
        if "lora_" not in name
    }
    (home / store.PRETRAINED).mkdir()
    save_file(base, home / store.PRETRAINED / store.WEIGHTS)
    store.save(
        home / "dense", module, store.NetworkRecord("diffusers", (1, 8, 8), 10, options=options)
    )
    done = decent("experts", "export", home, "--dense", "-o", tmp_path / "out")
    assert done.exit_code == 0, done.output
    noise = torch.randn(4, 1, 8, 8, generator=torch.Generator().manual_seed(1))
    draw_alone(tmp_path, noise)
    condition = torch.zeros(4, dtype=torch.int64)
    latents = sample(module, noise, 5, condition=condition, shift=2).x
    expected = store.load_latent(home / "latent").decode(latents)
    torch.testing.assert_close(load_file(tmp_path / "drawn")["x"], expected, atol=1e-3, rtol=1e-3)


def test_models_that_cannot_be_exported_are_refused(home: Path, tmp_path: Path) -> None:
    (home / "dense" / store.CONFIG).unlink(missing_ok=True)
    done = decent("experts", "export", home, "--dense", "-o", tmp_path / "out")
    assert done.exit_code == 2
    assert "train" in done.stderr
    assert "--dense" in done.stderr
    assert not (tmp_path / "out").exists()
    assert decent("experts", "export", home, "--dense", "--student").exit_code == 2
