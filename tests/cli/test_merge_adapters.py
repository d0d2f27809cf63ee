"""`decent merge` of adapters in folders, as peft saves them."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file

from cli.conftest import decent

NAME = "base_model.model.q.lora_{}.weight"


def adapter(folder: str, **changes: Any) -> None:
    Path(folder).mkdir()
    factors = {NAME.format("A"): torch.randn(2, 6), NAME.format("B"): torch.randn(5, 2)}
    save_file(factors, f"{folder}/adapter_model.safetensors")
    config = {"peft_type": "LORA", "r": 2, "lora_alpha": 4, "target_modules": ["q"]}
    Path(folder, "adapter_config.json").write_text(json.dumps(config | changes))
    Path(folder, "tokenizer.json").write_text(folder)


@pytest.mark.parametrize(("rank", "expected"), [("first", 2), ("3", 3), (None, 4)])
def test_a_folder_comes_out(rank: str | None, expected: int, here: Path) -> None:
    adapter("one")
    adapter("two")
    options = [] if rank is None else ["--rank", rank]
    done = decent("merge", "one", "two", "-o", "both", *options)
    assert done.exit_code == 0, done.stderr
    assert f"rank {expected}" in done.stdout
    names = sorted(path.name for path in Path("both").iterdir())
    assert names == ["adapter_config.json", "adapter_model.safetensors", "tokenizer.json"]
    config = json.loads(Path("both/adapter_config.json").read_text())
    assert (config["r"], config["lora_alpha"]) == (expected, 2 * expected)
    assert len(load_file("both/adapter_model.safetensors")[NAME.format("A")]) == expected
    assert Path("both/tokenizer.json").read_text() == "one"


def test_files_that_describe_a_run_are_not_copied(here: Path) -> None:
    for name in ("one", "two"):
        adapter(name)
        for file in ("summary.json", "run.json", "invitation.txt", "merged.safetensors"):
            Path(name, file).write_text("{}")
    done = decent("merge", "one", "two", "-o", "both")
    assert done.exit_code == 0, done.stderr
    names = sorted(path.name for path in Path("both").iterdir())
    assert names == ["adapter_config.json", "adapter_model.safetensors"]


def test_another_base_model_is_refused_unless_it_is_called_the_same(here: Path) -> None:
    adapter("one", base_model_name_or_path="org/small")
    adapter("two", base_model_name_or_path="/data/small")
    done = decent("merge", "one", "two", "-o", "both")
    assert (done.exit_code, Path("both").exists()) == (2, False)
    assert "--same base" in done.stderr
    assert decent("merge", "one", "two", "-o", "both", "--same", "base").exit_code == 0


def test_two_paths_of_one_folder_are_the_same_base(here: Path) -> None:
    Path("base").mkdir()
    adapter("one", base_model_name_or_path="base")
    adapter("two", base_model_name_or_path=str(Path("base").resolve()))
    assert decent("merge", "one", "two", "-o", "both").exit_code == 0


def test_unknown_scales_are_refused_unless_they_are_called_the_same(here: Path) -> None:
    for name in ("one", "two"):
        adapter(name)
        Path(name, "adapter_config.json").unlink()
    for options in ([], ["--rank", "first"], ["--same", "scale"]):
        done = decent("merge", "one", "two", "-o", "both", *options)
        assert (done.exit_code, Path("both").exists()) == (2, False)
    remedy = done.stderr.split()[-4:]
    assert decent("merge", "one", "two", "-o", "both", *remedy).exit_code == 0


@pytest.mark.parametrize(
    "options",
    [["--rank", "0"], ["--rank", "few"], ["--method", "median"]],
    ids=lambda options: " ".join(options),
)
def test_invalid_options_are_refused(options: list[str], here: Path) -> None:
    adapter("one")
    adapter("two")
    done = decent("merge", "one", "two", "-o", "both", *options)
    assert done.exit_code == 2
    assert done.stderr.startswith("decent: error: ")
    assert not Path("both").exists()


def test_adapters_saved_by_torch_are_refused(here: Path) -> None:
    adapter("one")
    Path("one/adapter_model.safetensors").rename("one/adapter_model.bin")
    done = decent("merge", "one", "one", "-o", "both")
    assert done.exit_code == 2
    assert "adapter_model.bin" in done.stderr
