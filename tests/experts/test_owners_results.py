"""An ensemble of owners' experts is evaluated, and is exported to draw without decent."""

import ast
import json
import os
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from decent.experts.export.source import bundle_source
from decent.experts.model.strategy import Trajectories
from decent.experts.owners import adapters, ensemble
from decent.experts.owners.base import BasePipeline
from experts import small_pipelines
from experts.test_owners import QUICK, SIZE, assert_alike, decent, photos, pretrain_on_colours

ALONE = """
import re, sys
from pathlib import Path
sys.modules["decent"] = None  # as if it were not installed
import torch
from diffusers import DiffusionPipeline
from safetensors.torch import save_file

for name in sys.argv[1:]:
    pipeline = DiffusionPipeline.from_pretrained(name, trust_remote_code=True)
    options = {"batch_size": 4}
    if hasattr(pipeline, "encode_prompt"):
        options = {"prompt": "a cat", "num_images_per_prompt": 4, "width": 16, "height": 16}
    drawn = {}
    for how in ("steady", "full"):
        options["generator"] = torch.Generator().manual_seed(5)
        images = pipeline(strategy=how, num_inference_steps=3, output_type="np", **options).images
        drawn[how] = (torch.from_numpy(images).permute(0, 3, 1, 2) * 2 - 1).contiguous()
    save_file(drawn, f"{name}.drawn")
    if name in ("ddpm", "stable_diffusion"):
        Path("image.png").unlink(missing_ok=True)
        exec(re.search("```python\\n(.*?)```", Path(name, "README.md").read_text(), re.S)[1])
        assert Path("image.png").stat().st_size
        pipeline.save_pretrained(f"copy-{name}")
        again = DiffusionPipeline.from_pretrained(f"copy-{name}", trust_remote_code=True)
        assert len(again(num_inference_steps=1, **options).images) == 4
"""


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def random_ensemble(kind: str, names: tuple[str, ...] = ("anna", "ben")) -> Path:
    """Write a base model, and an ensemble of experts with random weights."""
    home = Path("private", kind)
    small_pipelines.make(kind).save_pretrained(home / "base")
    for number, name in enumerate(names):
        base = BasePipeline(str(home / "base"))
        adapters.add_new_adapter(base, 2)
        for parameter in base.denoiser.parameters():
            if parameter.requires_grad:
                parameter.data.normal_(0, 0.3 if base.has_text else 0.1)
        card = adapters.ExpertCard(base.name, base.fingerprint, number + 2)
        adapters.save_trained_adapter(base, home / name, card)
    base = BasePipeline(str(home / "base"))
    base.pipeline.default_sample_size = 8 if base.has_text else None  # Flux would draw 256 pixels
    ensemble.combine_experts(home / "all", base, [home / name for name in names], lesson=QUICK)
    return home / "all"


@pytest.mark.long
def test_an_export_draws_the_same_without_decent_and_without_its_sources() -> None:
    seed = int(torch.randint(2**31, (), generator=torch.Generator().manual_seed(5)))
    expected = {}
    kinds = ["ddpm", "ddim", "stable_diffusion", "xl", "sd3", "flux"]
    for kind in kinds:
        folder = random_ensemble(kind, ("anna",) if kind == "ddim" else ("anna", "ben"))
        decent("export", str(folder), "-o", kind)
        mixture = ensemble.open_mixture(folder, BasePipeline(ensemble.name_of_base(folder)))
        for how in ("steady", "full"):
            denoise = mixture.denoiser(Trajectories.of(seed, range(4)), how)
            options: dict[str, Any] = {"steps": 3, "generator": torch.Generator().manual_seed(5)}
            expected[kind, how] = mixture.base.draw(denoise, 4, "a cat", SIZE, **options)
        assert torch.allclose(expected[kind, "steady"], expected[kind, "full"], atol=0.003) == (
            kind == "ddim"
        )
    shutil.rmtree("private")
    environment = os.environ | {"HF_MODULES_CACHE": os.path.abspath("modules")}
    done = subprocess.run(
        [sys.executable, "-c", ALONE, *kinds], env=environment, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr[-3000:]
    for (kind, how), pictures in expected.items():
        assert_alike(load_file(f"{kind}.drawn")[how], pictures)


def test_the_exported_code_defines_each_name_once() -> None:
    names: Counter[str] = Counter()
    for node in ast.parse(bundle_source("decent.experts.export.owners_pipeline")).body:
        if isinstance(node, ast.ClassDef | ast.FunctionDef):
            names[node.name] += 1
        elif isinstance(node, ast.Assign):
            names.update(map(ast.unparse, node.targets))
        elif isinstance(node, ast.Import | ast.ImportFrom):
            names.update(each.asname or each.name for each in node.names)
    assert {*names.values()} == {1}, names.most_common(3)


def losses(*words: str) -> dict[str, float]:
    said = decent("evaluate", *words, "--json")
    return {row["name"]: row["mean"] for row in json.loads(said[said.index("{") :])["rows"]}


@pytest.mark.long
def test_each_expert_is_best_on_its_own_pictures_and_the_ensemble_on_all() -> None:
    pretrain_on_colours("base")
    Path("both").mkdir()
    for name, colour in {"anna": "red", "ben": "blue"}.items():
        options = "--steps=40", "--lr=0.03", "--preview-every=0", "--base", "base", "-o", name
        decent("learn", photos(colour, colour), *options)
        photos(f"both/{colour}", colour, ((20, 20),) * 8)
    lesson = ensemble.RouterTrainingOptions(examples=8, drawing_steps=5, steps=150)
    ensemble.combine_experts(
        Path("all"), BasePipeline("base"), [Path("anna"), Path("ben")], (), lesson
    )
    red = losses("all", "--images", "red")
    assert red["expert anna"] < red["base"] < red["expert ben"]
    both = losses("all", "--images", "both")
    assert min(both, key=both.__getitem__).startswith("ensemble")
    alone = losses("anna", "--images", "red")
    assert alone == pytest.approx({name: red[name] for name in ("base", "expert anna")})
    shutil.copytree("blue", "split/train")
    shutil.copytree("red", "split/test")
    assert losses("all", "--images", "split") == red

    for words, message in {
        (): "with --images",
        ("--images", "nowhere"): "no file or folder nowhere",
        ("--images", "red", "-n1"): "at least two",
        ("--images", "red", "--strategy", "ancestral"): "has no loss",
        ("--images", "red", "--bits", "2"): "does not support --bits",
    }.items():
        assert message in decent("evaluate", "all", *words, code=2)
    assert "does not support --dense" in decent("export", "all", "--dense", "-o", "out", code=2)
    assert not Path("out").exists()


@pytest.mark.long(unless=["sd3"])
@pytest.mark.parametrize("kind", ["stable_diffusion", "sd3"])
def test_held_out_pictures_may_have_captions_and_any_size(kind: str) -> None:
    folder = str(random_ensemble(kind))
    photos("photos", "red", ((20, 20), (40, 20), (20, 33)))
    plain = losses(folder, "--images", "photos")
    assert len({*plain.values()}) >= 4
    Path("photos/0.txt").write_text("a cat")
    assert losses(folder, "--images", "photos")["base"] != plain["base"]
    assert "ensemble, top_k:1" in decent("evaluate", folder, "--images", "photos")
