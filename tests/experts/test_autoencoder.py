"""A pretrained autoencoder as the space that experts live in: images are encoded once, and whoever
has the ensemble's folder decodes as that autoencoder does."""

import shutil
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from cli.conftest import decent
from PIL import Image

from decent.errors import TaskError
from decent.experts import open_pipeline, sample
from decent.experts.data import cache
from decent.experts.encoding.autoencoder import Autoencoder, load_autoencoder
from decent.experts.export import export
from decent.experts.folder import partition, store
from experts.conftest import ensemble

diffusers = pytest.importorskip("diffusers")
SMALL = {
    "block_out_channels": [4, 4],
    "down_block_types": ["DownEncoderBlock2D"] * 2,
    "up_block_types": ["UpDecoderBlock2D"] * 2,
    "norm_num_groups": 2,
    "latent_channels": 2,
}
DIT = "dit", {"patch": 2, "width": 8, "depth": 1, "heads": 2}


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An empty folder, the current one."""
    monkeypatch.chdir(tmp_path)


def autoencoder(folder: str, channels: int = 1, **scales: Any) -> Any:
    """A small one with random weights, as diffusers stores it."""
    sizes = {"in_channels": channels, "out_channels": channels}
    made = diffusers.AutoencoderKL(**SMALL, **sizes, **scales).eval()
    made.save_pretrained(folder)
    return made


def divide(latent: str, out: str = "ensemble") -> Any:
    """Digits, [1, 8, 8]."""
    given = f"digits -o {out} --set data.latent={latent} --set partition.fine=8"
    return decent("experts", "partition", *given.split())


@pytest.mark.long(unless=["scales1-mean1-deviation1"])
@pytest.mark.parametrize(
    ("scales", "mean", "deviation"),
    [
        ({"shift_factor": 0.3}, [0.3, 0.3], [1.0, 1.0]),
        ({"latents_mean": [0.1, 0.2], "latents_std": [2.0, 3.0]}, [0.1, 0.2], [2.0, 3.0]),
    ],
)
def test_latents_equal_those_of_the_autoencoder(
    scales: dict[str, Any], mean: list[float], deviation: list[float]
) -> None:
    theirs = autoencoder("vae", scaling_factor=0.5, **scales)
    assert divide("diffusers:vae").exit_code == 0
    shutil.rmtree("vae")
    divided = partition.open_partition(Path("ensemble"))
    x = divided.data.rows(slice(60, 90))
    with torch.no_grad():
        z = theirs.encode(x).latent_dist.mode()
        again = theirs.decode(z).sample
    shift, spread = (torch.tensor(each)[:, None, None] for each in (mean, deviation))
    latents = divided.latents(np.arange(60, 90))
    torch.testing.assert_close(latents, (z - shift) * 0.5 / spread)
    torch.testing.assert_close(divided.latent.encode(x), latents)
    torch.testing.assert_close(divided.latent.decode(latents), again)


@pytest.mark.long
@pytest.mark.real
def test_all_commands_use_the_autoencoder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    autoencoder("vae")
    home = ensemble(Path("ensemble"), "data.latent=diffusers:vae", "expert.steps=3", expert=DIT)
    for line in ("train ensemble --expert 0 --again", "evaluate ensemble -n 50"):
        done = decent("experts", *line.split())
        assert done.exit_code == 0, done.output
    done = decent("experts", "sample", "ensemble", "-n", "4", "-o", "out.png")
    assert done.exit_code == 0, done.output
    with Image.open("out.png") as image:
        assert image.size == (7 * (2 * 8 + 1),) * 2
    code = str(tmp_path / "code")
    monkeypatch.setattr("diffusers.utils.dynamic_modules_utils.HF_MODULES_CACHE", code)
    monkeypatch.setattr(sys, "path", [*sys.path])
    Path("out").mkdir()
    export(home, Path("out"))
    pipeline = diffusers.DiffusionPipeline.from_pretrained("out", trust_remote_code=True)
    ours, noise = open_pipeline(home), torch.randn(3, 2, 4, 4)
    expected = ours.latent.decode(sample(ours.ensemble(), noise, steps=5).x) / 2 + 0.5
    theirs = pipeline(latents=noise, output_type="pt").images
    torch.testing.assert_close(theirs, expected.clamp(0, 1))


def test_interrupted_encoding_resumes_and_is_done_once(monkeypatch: pytest.MonkeyPatch) -> None:
    autoencoder("vae")
    np.savez("x.npz", x=np.random.default_rng(0).uniform(-1, 1, (300, 1, 8, 8)))
    Path("x.toml").write_text('data = { source = "x.npz", latent = "diffusers:vae" }\n')
    encode, asked = Autoencoder.encode, list[int]()

    def counted(self: Autoencoder, x: torch.Tensor) -> torch.Tensor:
        asked.append(len(x))
        if len(asked) == 4:
            raise KeyboardInterrupt
        return encode(self, x)

    monkeypatch.setattr(Autoencoder, "encode", counted)
    monkeypatch.setattr(cache, "SAVE_S", -1.0)
    line = ["experts", "partition", "x.toml", "--set", "partition.fine=8", "-o", "one"]
    assert "repeat the command with -o one" in decent(*line).stderr
    assert decent(*line).exit_code == 0
    assert asked == [1, 64, 64, 64, 64, 64, 44]  # the first one tells the shape
    again = ["experts", "partition", "one/settings.toml", "--set", "partition.experts=3", "-o"]
    assert decent(*again, "other").exit_code == 0
    assert len(asked) == 7  # the same latents
    autoencoder("vae")
    assert decent(*again, "another").exit_code == 0
    assert len(asked) == 13
    for name in ("latents.npy", "latents.json"):
        shutil.copy(f"another/{name}", "other")
    with pytest.raises(TaskError, match=r"other/latents\.npy has 300 rows by the encoder"):
        partition.open_partition(Path("other")).latents(np.arange(3))


def test_an_autoencoder_that_does_not_fit_is_refused() -> None:
    autoencoder("vae")
    autoencoder("colours", channels=3)
    Path("other").mkdir()
    Path("other/config.json").write_text('{"_class_name": "DiTTransformer2DModel"}')
    for latent, said in (
        ("diffusers:colours", "needs images [3, H, W]"),
        ("diffusers:other", "it is a DiTTransformer2DModel"),
        ("diffusers:no/such/folder", "there is no such folder"),
    ):
        done = divide(latent)
        assert done.exit_code == 2
        assert said in done.stderr.splitlines()[-1]
    assert divide("diffusers:vae").exit_code == 0
    autoencoder("vae")
    store.save_latent(Path("ensemble", store.LATENT), load_autoencoder("vae", (1, 8, 8)))
    done = decent("experts", "sample", "ensemble")
    assert done.exit_code == 2
    assert "error: ensemble/latent has the digest" in done.stderr
