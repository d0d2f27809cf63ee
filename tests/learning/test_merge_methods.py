"""Files merged by operators that see one tensor of all of them at a time."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from cli.conftest import decent
from safetensors.torch import save_file

from decent.errors import ModelError
from decent.files import digests
from decent.merge import get
from decent.merge.joint import merge_vectors
from decent.merge_files import file_merge
from decent.model.model_file import load_metadata, load_state


@pytest.fixture
def files(tmp_path: Path) -> list[Path]:
    """Six models of two tensors and a count; the first is what the others began with."""
    generator = torch.Generator().manual_seed(0)
    paths = [tmp_path / f"{k}.safetensors" for k in range(6)]
    for path in paths:
        drawn = {name: torch.randn(7, 50, generator=generator) for name in ("a", "b")}
        save_file(drawn | {"count": torch.tensor([3])}, path)
    return paths


METHODS: dict[str, dict[str, Any]] = {
    "median": {},
    "trimmed": {"attackers": 2, "nearest": True},
    "geometric_median": {},
    "krum": {"keep": 2},
    "slerp": {},
    "task_arithmetic": {"scale": 0.5},
    "ties": {"density": 0.5},
}


@pytest.mark.parametrize("name", METHODS)
def test_files_are_merged_as_vectors_are(
    files: list[Path], name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(file_merge, "CHUNK", 64)
    out, operator = files[0].with_name("out.safetensors"), get(name, **METHODS[name])
    file_merge.merge_files(files[1:], out, operator=operator, base=files[0])
    tensors = [load_state(path) for path in files]
    found = load_state(out)
    rows = [np.concatenate([own["a"].ravel(), own["b"].ravel()]) for own in tensors]
    whole = [merge_vectors(operator, np.stack(rows[1:]), base=rows[0])]  # type: ignore[arg-type]
    if name == "ties":  # which trims tensor by tensor
        halves = [[row[:350] for row in rows], [row[350:] for row in rows]]
        whole = [merge_vectors(operator, half[1:], base=half[0]) for half in halves]  # type: ignore
    both = np.concatenate([found["a"].ravel(), found["b"].ravel()])
    np.testing.assert_allclose(both, np.concatenate(whole), atol=1e-6)
    assert found["count"] == 3
    told = load_metadata(out)
    assert digests.compute_digest(files[1]) in told["decent.digests"]
    assert type(operator).__name__ in told["decent.method"]


def test_the_command_takes_a_method_and_its_options(files: list[Path]) -> None:
    out = str(files[0].with_name("out.safetensors"))
    words = ["merge", *map(str, files[1:]), "-o", out, "--method", "ties"]
    lost = decent(*words)
    assert lost.exit_code == 2
    assert "'ties' needs a base" in lost.stderr
    assert not Path(out).exists()
    odd = decent(*words, "--base", str(files[0]), "--option", "densty=0.1")
    assert (odd.exit_code, "Did you mean density?" in odd.stderr) == (2, True)
    done = decent(*words, "--base", str(files[0]), "--option", "density=0.1")
    assert done.exit_code == 0, done.stderr


@pytest.mark.parametrize(
    ("more", "words"),
    [
        (["--method", "weighted"], "--method weighted"),
        (["--method", "apart"], "use the mean, with --weights"),
        (["--method", "median", "--weights", "1,2,1,1,1"], "gives all models the same weight"),
    ],
)
def test_all_given_options_are_used(files: list[Path], more: list[str], words: str) -> None:
    out = files[0].with_name("out.safetensors")
    done = decent("merge", *map(str, files[1:]), "-o", str(out), *more)
    assert done.exit_code == 2
    assert words.casefold() in done.stderr.casefold()
    assert not out.exists()


def test_a_base_of_another_architecture_is_refused(files: list[Path]) -> None:
    save_file({"a": torch.zeros(2)}, files[0])
    with pytest.raises(ModelError, match=r"0\.safetensors has no tensor b"):
        file_merge.merge_files(
            files[1:], files[0].with_name("o"), operator=get("ties"), base=files[0]
        )


def test_folders_of_other_libraries_are_merged(tmp_path: Path) -> None:
    """One whole, one in two shards: a folder comes out that holds all but the weights of others."""
    for name in ("a", "b"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "config.json").write_text(f'{{"_name_or_path": "{name}"}}')
    one, two = {"x": torch.ones(2)}, {"y": torch.zeros(3)}
    save_file(one | two, tmp_path / "a/model.safetensors")
    (tmp_path / "a/pytorch_model.bin").write_bytes(b"old")
    save_file({"x": 3 * one["x"]}, tmp_path / "b/1.safetensors")
    save_file(two, tmp_path / "b/2.safetensors")
    index = {"weight_map": {"x": "1.safetensors", "y": "2.safetensors"}}
    (tmp_path / "b/model.safetensors.index.json").write_text(json.dumps(index))
    done = decent("merge", str(tmp_path / "a"), str(tmp_path / "b"), "-o", str(tmp_path / "out"))
    assert done.exit_code == 0, done.stderr
    assert "copied from" in done.stdout
    names = sorted(each.name for each in (tmp_path / "out").iterdir())
    assert names == ["config.json", "model.safetensors"]
    assert load_state(tmp_path / "out/model.safetensors")["x"].tolist() == [2.0, 2.0]
    read = json.loads(load_metadata(tmp_path / "out/model.safetensors")["decent.digests"])
    shards = ["a/model.safetensors", "b/1.safetensors", "b/2.safetensors"]
    assert read == {
        str(tmp_path / name): digests.compute_digest(tmp_path / name) for name in shards
    }
    tuned = "--method", "task_arithmetic", "--base", str(tmp_path / "b")
    based = decent("merge", *[str(tmp_path / "a")] * 2, "-o", str(tmp_path / "tuned"), *tuned)
    assert based.exit_code == 0, based.stderr
    lost = decent("merge", str(tmp_path), str(tmp_path / "b"), "-o", str(tmp_path / "new"))
    assert (lost.exit_code, "neither model.safetensors" in lost.stderr) == (2, True)
    assert not (tmp_path / "new").exists()
