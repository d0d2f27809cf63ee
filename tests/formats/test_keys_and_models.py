"""Pairs of keys and models in safetensors: a file of a newer version is told from a damaged one."""

import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

from decent.compat import FORMAT, TEXT
from decent.errors import ConfigError, ModelError, NewerFormat
from decent.files import keys
from decent.model.model_file import load_metadata, load_state, save_model
from formats import RELEASES


@pytest.mark.parametrize("release", RELEASES)
def test_keys_of_every_release_open(unpacked: Path, tmp_path: Path, release: str) -> None:
    path = tmp_path / "london.key"
    shutil.copyfile(unpacked / release / "keys" / "london.key", path)
    path.chmod(0o600)
    pair = keys.read_keys(path)
    assert keys.is_key(pair.secret)
    public = (unpacked / release / "keys" / "london.pub").read_text()
    assert f'key = "{pair.public}"' in public


def test_a_newer_pair_of_keys_is_told_from_a_damaged_one(tmp_path: Path) -> None:
    name = str(tmp_path / "a")
    path, _ = keys.write_keys(keys.Keys("0" * 40, "1" * 40), name)
    assert keys.read_keys(path) == keys.Keys("0" * 40, "1" * 40)
    text = path.read_text()
    path.write_text(text.replace(f"format = {FORMAT}", f"format = {FORMAT + 1}"))
    with pytest.raises(NewerFormat):
        keys.read_keys(path)
    path.write_text(text[:-20])
    with pytest.raises(ConfigError):
        keys.read_keys(path)


def test_a_newer_model_is_told_from_a_damaged_one(tmp_path: Path) -> None:
    path = tmp_path / "model.safetensors"
    model = nn.Linear(3, 2)
    save_model(path, model)
    assert load_metadata(path)[TEXT] == str(FORMAT)
    assert torch.equal(load_state(path)["weight"], model.weight)
    save_file(load_file(path), path, {TEXT: str(FORMAT + 1)})
    with pytest.raises(NewerFormat):
        load_state(path)
    path.write_bytes(path.read_bytes()[:50])
    with pytest.raises(ModelError):
        load_state(path)
