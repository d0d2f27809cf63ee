"""The command `decent experts sample`."""

import json
import re
from pathlib import Path

import numpy as np
import pytest
import torch
from cli.conftest import decent
from PIL import Image
from safetensors import safe_open

from decent.errors import ConfigError
from decent.experts.data import layout
from decent.experts.folder import store
from decent.experts.model.sampling import sample
from decent.experts.output import picture_grid
from experts.conftest import ensemble


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Three experts of digits, with ten classes, and a router."""
    return ensemble(tmp_path_factory.mktemp("ensemble") / "digits", classes=10)


def test_a_picture_is_written_with_its_settings(home: Path, tmp_path: Path) -> None:
    out = tmp_path / "out.png"
    done = decent(
        "experts",
        "sample",
        home,
        "-n",
        9,
        "--strategy",
        "top_k:1",
        "--seed",
        3,
        "-o",
        out,
        "--report",
    )
    assert done.exit_code == 0, done.output
    assert "9 samples, 5 evaluations, 1.00 experts per sample" in " ".join(done.stdout.split())
    with Image.open(out) as image:
        assert image.size == (7 * (3 * 8 + 2), 7 * (3 * 8 + 2))  # small ones are enlarged
    told = json.loads(out.with_suffix(".json").read_text())
    expected = {"strategy": "top_k:1", "seed": 3, "steps": 5, "method": "euler", "lost": {}}
    assert told.items() >= expected.items()
    page = out.with_suffix(".html").read_text()
    assert sum(map(int, re.findall(r"Mostly drawn by expert \d: (\d) sample", page))) == 9


def test_tensors_do_not_depend_on_the_batches(home: Path, tmp_path: Path) -> None:
    found = []
    for name, more in (("a", []), ("b", ["--batch-size", 5])):
        out = tmp_path / f"{name}.safetensors"
        arguments = ["-n", 12, "--label", "all", "--guidance", 2, "--method", "heun", *more]
        assert decent("experts", "sample", home, *arguments, "-o", out).exit_code == 0
        with safe_open(out, "pt") as file:
            found.append(file.get_tensor("x"))
            assert file.get_tensor("labels").tolist() == [*range(10), 0, 1]
            assert json.loads(file.metadata()["samples"])["guidance"] == 2
    assert found[0].shape == (12, 1, 8, 8)
    torch.testing.assert_close(found[0], found[1], atol=1e-4, rtol=1e-4)


def test_single_images_are_continued(home: Path, tmp_path: Path) -> None:
    """As programs for the Fréchet distance read them: at their own size, with nothing between."""
    out = tmp_path / "images"
    command = ["experts", "sample", home, "--label", "all", "-o", f"{out}/"]
    assert decent(*command, "-n", 5, "--batch-size", 2).exit_code == 0
    names = [f"{number:05d}.png" for number in range(12)]
    assert sorted(path.name for path in out.glob("*.png")) == names[:5]
    whole = decent(
        "experts", "sample", home, "--label", "all", "-n", 12, "-o", tmp_path / "x.safetensors"
    )
    assert whole.exit_code == 0
    (out / names[1]).unlink()
    before = {path.name: path.stat().st_mtime_ns for path in out.glob("*.png")}
    done = decent(*command, "-n", 12)
    assert done.exit_code == 0, done.output
    assert "12 images, 4 of them from before" in " ".join(done.stdout.split())
    after = {path.name: path.stat().st_mtime_ns for path in out.glob("*.png")}
    assert sorted(after) == names
    assert after.items() >= before.items()
    with safe_open(tmp_path / "x.safetensors", "pt") as file:
        expected = picture_grid.grid(file.get_tensor("x"), columns=1)[:, :, 0].numpy()
    for number, name in enumerate(names):
        with Image.open(out / name) as image:
            assert image.size == (8, 8)
            pixels = np.asarray(image).astype(int)
        assert np.abs(pixels - expected[9 * number : 9 * number + 8]).max() <= 1
    rows = [json.loads(line) for line in (out / "metadata.jsonl").read_text().splitlines()]
    assert rows[11] == {"file_name": "00011.png", "label": "1"}
    found = layout.annotate_images(
        [*names, "metadata.jsonl"], {"metadata.jsonl": (out / "metadata.jsonl").read_bytes()}
    )
    assert [image.label for image in found.images] == [str(k % 10) for k in range(12)]
    other = decent(*command, "-n", 12, "--seed", 1)
    assert other.exit_code == 2
    assert "seed is now 1, and was 0" in " ".join(other.stderr.split())


def test_a_folder_with_other_files_is_left_alone(home: Path, tmp_path: Path) -> None:
    (tmp_path / "00000.png").write_text("precious")
    assert decent("experts", "sample", home, "-n", 2, "-o", tmp_path).exit_code == 2
    assert [path.name for path in tmp_path.iterdir()] == ["00000.png"]


def test_single_models_are_drawn_from(home: Path, tmp_path: Path) -> None:
    out = tmp_path / "out.safetensors"
    done = decent("experts", "sample", home, "--student", "-n", 3, "-o", out)
    assert done.exit_code == 2
    assert "decent experts distil" in done.stderr
    module, record = store.load(home / "expert_1")
    store.save(home / "student", module, record)
    store.save(home / "dense", store.load(home / "expert_2")[0], record)
    found = []
    for option, expert in (("--student", 1), ("--dense", 2)):
        assert (
            decent("experts", "sample", home, option, "-n", 3, "--label", 4, "-o", out).exit_code
            == 0
        )
        with safe_open(out, "pt") as file:
            found.append(file.get_tensor("x"))
        model = store.load(home / f"expert_{expert}")[0]
        latents = sample(model, (3, 6), 5, condition=torch.full((3,), 4)).x
        space = store.load_latent(home / "latent")
        torch.testing.assert_close(found[-1], space.decode(latents))
    for option in (["--dense"], ["--strategy", "full"], ["--report"], ["--experts", "x.toml"]):
        assert decent("experts", "sample", home, "--student", *option, "-o", out).exit_code == 2


def test_samples_name_the_strategy_travel(home: Path, tmp_path: Path) -> None:
    out = tmp_path / "samples.safetensors"
    done = decent("experts", "sample", home, "-n", 4, "--strategy", "travel:2", "-o", out)
    assert done.exit_code == 0, done.output
    with safe_open(out, "pt") as file:
        assert json.loads(file.metadata()["samples"])["strategy"] == "travel:2"


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["--label", "10"], "0 to 9, or all"),
        (["--label", "x"], "0 to 9, or all"),
        (["--guidance", "2"], "--label"),
        (["--guidance", "nan", "--label", "0"], "guidance = nan"),
        (["--strategy", "best"], "nucleus:q"),
        (["--method", "rk4"], "euler, heun"),
        (["--strategy", "travel:2", "--method", "heun"], "Use the method euler"),
        (["-o", "x.gif"], ".png or .safetensors"),
        (["--experts", "none.toml"], "none.toml"),
    ],
)
def test_bad_input_is_one_line_and_exit_code_2(
    home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, arguments: list[str], said: str
) -> None:
    monkeypatch.chdir(tmp_path)
    done = decent("experts", "sample", home, *arguments)
    assert done.exit_code == 2, done.output
    assert said in done.stderr
    assert list(tmp_path.iterdir()) == []


def test_too_many_samples_for_the_memory_are_refused(home: Path, tmp_path: Path) -> None:
    done = decent("experts", "sample", home, "-n", 10**16, "-o", tmp_path / "x.safetensors")
    assert done.exit_code == 1
    assert done.stderr.splitlines()[-1].startswith("decent: error: not enough memory")
    assert list(tmp_path.iterdir()) == []


def test_labels_are_drawn_from_classes_with_samples() -> None:
    known = {"0": 0, "2": 2, "5": 5}
    drawn = picture_grid.labels("all", 4, known)
    assert drawn is not None
    assert drawn.tolist() == [0, 2, 5, 0]
    with pytest.raises(ConfigError, match=r"--label 1 .*0, 2, 5, or all"):
        picture_grid.labels("1", 4, known)


@pytest.mark.parametrize("typed", ["Bär", "Ba\u0308r", "bär", "BÄR"])
def test_a_label_matches_in_any_form_and_case(typed: str) -> None:
    chosen = picture_grid.labels(typed, 1, {"Hund": 0, "Ba\u0308r": 1})
    assert chosen is not None
    assert chosen.tolist() == [1]
