"""Exported ensembles are loaded by diffusers and give the same samples without decent."""

import ast
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch
from cli.conftest import decent
from safetensors.torch import load_file, save_file

from decent.experts import open_pipeline, sample
from decent.experts.export import merge_adapters
from decent.experts.export.source import bundle_source
from decent.experts.folder import store
from decent.experts.model import networks
from decent.experts.model.flow import Prediction
from experts.conftest import ensemble

SEED = 5
DIT = ("dit", {"width": 8, "depth": 1, "heads": 2})
CALLS: dict[str, list[dict[str, Any]]] = {
    "vectors": [
        {},
        {"strategy": "full@0.7, top_k:1", "method": "heun"},
        {"strategy": "sample:2", "num_inference_steps": 3},
        {"strategy": "ancestral", "method": "adaptive"},
        {"strategy": "travel:2"},
        {"shift": 3.0},
    ],
    "unets": [{}, {"class_labels": [0, 1, 2, 3], "guidance_scale": 2.0}],
    "images": [
        {},
        {"class_labels": 3, "strategy": "ancestral"},
        {"class_labels": [0, 1, 2, 3], "guidance_scale": 2.0},
        {"class_labels": [0, 1, 2, 3], "guidance_scale": 2.0, "strategy": "travel:2"},
    ],
}
"""by the name of an ensemble"""
ALONE = """
import json, re, sys
from pathlib import Path
for library in ("decent", "accelerate", "peft", "transformers", "scipy"):
    sys.modules[library] = None  # as if it were not installed
import torch
from safetensors.torch import load_file, save_file

seed, calls = json.loads(sys.argv[1])
for name, given in calls.items():
    exec(re.search("```python\\n(.*?)```", Path(name, "README.md").read_text(), re.S)[1])
    assert Path("image.png").stat().st_size
    noise = load_file(f"{name}.noise")["x"]
    drawn = {}
    for number, call in enumerate(given):
        generator = torch.Generator().manual_seed(seed)
        images = pipeline(latents=noise, generator=generator, output_type="pt", **call).images
        drawn[str(number)] = images.contiguous()
    save_file(drawn, f"{name}.drawn")
    pipeline.save_pretrained("copy")
    again = DiffusionPipeline.from_pretrained("copy", trust_remote_code=True)
    assert len(again.mixture.experts) == 0
    [image] = again(strategy="ancestral", output_type="np").images
    assert image.shape == (8, 8, 1)
    assert len(again.mixture.experts) == 1
"""


@pytest.fixture(scope="module")
def homes(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """One ensemble of vectors, and two of images that know ten classes."""
    home = tmp_path_factory.mktemp("ensembles")
    images = {"classes": 10, "expert": DIT, "router": DIT}
    unets = images | {"expert": ("unet", {"widths": [8, 8]})}
    return {
        "vectors": ensemble(home / "vectors"),
        "images": ensemble(home / "images", "data.latent=none", **images),
        "unets": ensemble(home / "unets", "data.latent=none", **unets),
    }


def expected(home: Path, noise: torch.Tensor, call: dict[str, Any]) -> torch.Tensor:
    """What decent draws, as diffusers gives images."""
    pipeline, labels = open_pipeline(home), call.get("class_labels")
    drawn = sample(
        pipeline.ensemble(call.get("strategy")),
        noise,
        steps=call.get("num_inference_steps", 5),
        method=call.get("method", "euler"),
        condition=None if labels is None else torch.as_tensor(labels).expand(len(noise)),
        guidance=call.get("guidance_scale", 1.0),
        shift=call.get("shift", 1.0),
        seed=int(torch.randint(2**31, (), generator=torch.Generator().manual_seed(SEED))),
    )
    return (pipeline.latent.decode(drawn.x) / 2 + 0.5).clamp(0, 1)


@pytest.mark.long
def test_exported_ensembles_give_the_same_samples_without_decent(
    homes: dict[str, Path], tmp_path: Path
) -> None:
    pytest.importorskip("diffusers")
    for name, home in homes.items():
        done = decent("experts", "export", home, "-o", tmp_path / name)
        assert done.exit_code == 0, done.output
        noise = torch.randn(4, *open_pipeline(home).latent.shape)
        save_file({"x": noise}, tmp_path / f"{name}.noise")
    subprocess.run(
        [sys.executable, "-c", ALONE, json.dumps([SEED, CALLS])],
        cwd=tmp_path,
        env={**os.environ, "HF_HOME": str(tmp_path / "cache"), "HF_HUB_OFFLINE": "1"},
        check=True,
    )
    for name, home in homes.items():
        noise, drawn = (load_file(tmp_path / f"{name}.{what}") for what in ("noise", "drawn"))
        for number, call in enumerate(CALLS[name]):
            theirs = expected(home, noise["x"], call)
            assert theirs.std() > 0.1
            torch.testing.assert_close(drawn[str(number)], theirs, atol=1e-4, rtol=1e-4)


def test_the_exported_code_does_not_import_decent() -> None:
    text = bundle_source("decent.experts.export.mixture", networks.BUILT_IN.values())
    body = ast.parse(text).body
    names = [node.name for node in body if isinstance(node, ast.ClassDef | ast.FunctionDef)]
    assert len(names) == len({*names}) > 30
    assert "import decent" not in text
    assert "from decent" not in text


@pytest.mark.parametrize("module", ["mixture", "pipeline", "owners_pipeline"])
def test_the_exported_code_runs_on_older_pythons_than_decent(module: str) -> None:
    text = bundle_source(f"decent.experts.export.{module}", networks.BUILT_IN.values())
    assert ast.parse(text, feature_version=(3, 10)).body


def test_merged_adapters_leave_an_ordinary_network() -> None:
    pytest.importorskip("diffusers")
    pytest.importorskip("peft")
    sizes = {"num_attention_heads": 2, "attention_head_dim": 4, "num_layers": 1, "patch_size": 4}
    given = {"config": sizes | {"norm_num_groups": 2}, "classes": 3}
    module = networks.build_network("diffusers", (1, 8, 8), lora=2, **given).eval()
    with torch.no_grad():
        for parameter in module.parameters():
            parameter.normal_(0, 0.2)
    inputs = torch.randn(2, 1, 8, 8), torch.rand(2), torch.tensor([0, -1])
    expected = module(*inputs)
    merge_adapters(module)
    ordinary = networks.build_network("diffusers", (1, 8, 8), **given).eval()
    ordinary.load_state_dict(module.state_dict())
    torch.testing.assert_close(ordinary(*inputs), expected, atol=1e-5, rtol=1e-4)


def _own(home: Path) -> None:
    """A network of the user's."""
    _changed(home, network="nets.py:Net")


def _noise(home: Path) -> None:
    _changed(home, prediction=Prediction("noise", "cosine"))


def _changed(home: Path, **fields: Any) -> None:
    module, record = store.load(home / "expert_1")
    store.save(home / "expert_1", module, msgspec.structs.replace(record, **fields))


@pytest.mark.parametrize(
    ("change", "said"),
    [
        (lambda home: shutil.rmtree(home / "expert_1"), "expert_1 is missing"),
        (lambda home: shutil.rmtree(home / "router"), "router is missing"),
        (lambda home: (home / "expert_1" / store.WEIGHTS).write_bytes(b""), "digest"),
        (_own, "expert_1 is a network 'nets.py:Net'"),
        (_noise, "expert_1 predicts noise on the cosine path"),
        (shutil.rmtree, "decent experts partition"),
    ],
)
def test_ensembles_that_cannot_be_exported_are_refused(
    change: Callable[[Path], object], said: str, homes: dict[str, Path], tmp_path: Path
) -> None:
    home = tmp_path / "home"
    shutil.copytree(homes["vectors"], home)
    change(home)
    done = decent("experts", "export", home, "-o", tmp_path / "new" / "out")
    assert done.exit_code == 2, done.output
    [line] = done.stderr.splitlines()
    assert said in line
    assert not (tmp_path / "new").exists()
