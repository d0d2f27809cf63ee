"""Folders run no code: every name in every file of theirs, put in place of what is there, leads to
a module that must never be imported, whatever command reads the folder."""

import json
import os
import shutil
import sys
import tomllib
from collections.abc import Callable, Iterator
from itertools import cycle
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from cli.conftest import decent
from decent import config as configs
from decent.config import Config
from decent.errors import InputError, UntrustedCode
from decent.experts.folder import store
from decent.experts.folder.store import NetworkRecord
from decent.experts.model import networks
from decent.files import digests
from decent.files.writing import write_json
from decent.inputs import toml, trust
from decent.launcher.resume import RunRecord, folder_identity
from decent.runtime.shared import checkpoint_files

CANARY = "canary_of_folders"
CODE = """
import pathlib, torch
pathlib.Path(__file__).with_name("sung").write_text("")
def Thing(*given, **options):
    return torch.nn.Linear(6, 6)
def data(**options):
    return torch.randn(60, 6)
"""


@pytest.fixture
def canary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[], bool]]:
    """A module on the path, and a file; returns whether it was ever imported."""
    (tmp_path / f"{CANARY}.py").write_text(CODE)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(trust.TRUSTED, "")
    yield lambda: (tmp_path / "sung").exists()
    sys.modules.pop(CANARY, None)


@pytest.fixture(scope="module")
def ensemble(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Of two experts and a router, in few steps."""
    out = tmp_path_factory.mktemp("ensemble") / "e"
    few = [
        "partition.experts=2",
        "partition.fine=4",
        "data.latent=pca:6",
        "partition.features=pca:6",
    ]
    few += [f"{table}.{key}" for table in ("expert", "router") for key in ("steps=2", "warmup=0")]
    few += ["expert.options={width=8}", "router.options={width=8}", "sampling.steps=2"]
    given = [part for each in few for part in ("--set", each)]
    for command in (["partition", "digits", "-o", out, *given], ["train", out], ["router", out]):
        done = decent("experts", *command)
        assert done.exit_code == 0, done.output
    return out


def leaves(value: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[Any, ...]]:
    """Paths to all texts in nested tables."""
    if isinstance(value, str):
        yield path
    elif isinstance(value, dict):
        for key, each in value.items():
            yield from leaves(each, (*path, key))
    elif isinstance(value, list):
        for key, each in enumerate(value):
            yield from leaves(each, (*path, key))


def put(value: Any, path: tuple[Any, ...], name: str) -> Any:
    copy = json.loads(json.dumps(value))
    inner = copy
    for key in path[:-1]:
        inner = inner[key]
    inner[path[-1]] = name
    return copy


def ways(folder: Path, here: Path) -> Iterator[tuple[str, Callable[[], None]]]:
    """Each text of each file of `folder` replaced by a name of the canary, in all forms in turn."""
    names = cycle((f"{CANARY}:Thing", f"{here / CANARY}.py:Thing", f"{here / CANARY}.py", CANARY))
    for file in sorted(folder.rglob("*")):
        if file.suffix not in (".json", ".toml"):
            continue
        text = file.read_text()
        table = json.loads(text) if file.suffix == ".json" else tomllib.loads(text)
        for path, name in zip(leaves(table), names, strict=False):
            changed = put(table, path, name)

            def tamper(file: Path = file, made: Any = changed) -> None:
                plain = json.dumps(made) if file.suffix == ".json" else toml.dumps(made)
                file.write_text(plain)
                if digests.digest_path(file).exists():
                    digests.write_digest(file)

            yield f"{file.name}:{'.'.join(map(str, path))}={name}", tamper


READERS: dict[str, list[list[str]]] = {
    "config.json": [
        ["experts", "sample", "F", "-n", "2", "--strategy", "full", "-o", "x.safetensors"]
    ],
    "settings.toml": [["experts", "router", "F", "--again"], ["experts", "sample", "F", "-n", "2"]],
    "manifest.json": [["experts", "show", "F"], ["experts", "sample", "F", "-n", "2"]],
}


@pytest.mark.real
def test_ensembles_run_no_untrusted_code(
    ensemble: Path, tmp_path: Path, canary: Callable[[], bool]
) -> None:
    folder = tmp_path / "copied"
    shutil.copytree(ensemble, folder)
    originals = {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    tried = 0
    for what, tamper in ways(folder, tmp_path):
        tamper()
        for words in READERS.get(what.partition(":")[0], []):
            decent(*(folder if word == "F" else word for word in words))
            assert not canary(), (what, words)
        for path, data in originals.items():
            path.write_bytes(data)
        tried += 1
    assert tried > 30


def test_custom_networks_need_trust(tmp_path: Path, canary: Callable[[], bool]) -> None:
    name, folder = f"{tmp_path / CANARY}.py:Thing", tmp_path / "expert_0"
    store.save(folder, nn.Linear(6, 6), NetworkRecord(network=name, shape=(6,)))
    with pytest.raises(UntrustedCode, match=r"would run .*canary.*--trust .*:Thing"):
        store.load(folder)
    assert not canary()
    trust.add_trusted(name)
    assert isinstance(store.load(folder)[0], nn.Linear)
    assert canary()


def test_code_that_this_process_has_imported_by_name_is_trusted(
    tmp_path: Path, canary: Callable[[], bool]
) -> None:
    name, folder = f"{tmp_path / CANARY}.py:Thing", tmp_path / "expert_0"
    module = networks.build_network(name, (6,))
    assert canary()
    store.save(folder, module, NetworkRecord(network=name, shape=(6,)))
    assert torch.equal(store.load(folder)[0].weight, module.weight)


# folders of runs


PLACE = "/tmp/elsewhere", 1


def begun(folder: Path, *settings: str) -> Config:
    """The folder of a run of two that was broken off, as far as a resumption looks at it; copied
    from another place."""
    config = configs.from_dict({"workers": 2, "optimizer": {"name": "SGD", "lr": 0.1}})
    if settings:
        config = configs.from_dict({"workers": 2, "script": {"file": "x.py", "arguments": ["-f"]}})
    folder.mkdir()
    configs.write_config(config, folder)
    RunRecord(id="ab", workers=2, location=PLACE).write(folder)
    for me in range(2):
        home = folder / "workers" / str(me) / "checkpoints"
        tree = {"me": me, "since": 0, "cut": 1, "s": 1.0, "files": {"trace": 0, "books": 0}}
        checkpoint_files.write(home / "00000000-00000001.gossip.npz", tree)
        with digests.updating_digest(home / "00000000-00000001.training.pt"):
            torch.save({}, home / "00000000-00000001.training.pt")
    write_json(folder / "summary.json", {"faults": [], "interrupted": True, "merged_among": []})
    return config


@pytest.mark.long(unless=["script1"])
@pytest.mark.real
@pytest.mark.parametrize("script", [[], ["script"]])
def test_run_folders_run_no_untrusted_code(
    tmp_path: Path, canary: Callable[[], bool], script: list[str]
) -> None:
    """By resuming, launching, simulating or auditing a folder that is not one's own."""
    folder = tmp_path / "run"
    begun(folder, *script)
    originals = {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    tried, few = 0, ["--set", "steps=1"]
    for what, tamper in ways(folder, tmp_path):
        tamper()
        named = CANARY in (folder / "config.toml").read_text()
        for words in (
            ["launch", "--resume", folder],
            ["launch", folder / "config.toml", "-o", "new", *few],
            ["simulate", folder / "config.toml", "-o", "new", *few],
            ["simulate", "--resume", folder],
            ["report", "--audit", folder],
        ):
            if named or words[0] == "report":
                decent(*words)
            assert not canary(), (what, words)
            shutil.rmtree("new", ignore_errors=True)
        for path, data in originals.items():
            path.write_bytes(data)
        tried += 1
    assert tried > 10


def test_code_of_the_current_configuration_needs_no_flag(
    tmp_path: Path, canary: Callable[[], bool]
) -> None:
    folder = tmp_path / "run"
    config = begun(folder)
    RunRecord(id="ab", workers=2, location=folder_identity(folder)).write(folder)
    name = f"{tmp_path / CANARY}.py:Thing"
    (folder / "config.toml").write_text(config.to_toml().replace('"digits"', f'"{name}"'))
    from decent.launcher import prepare_resume

    prepare_resume(folder)
    copy = tmp_path / "copy"
    shutil.copytree(folder, copy)
    with pytest.raises(InputError, match="would run the code"):
        prepare_resume(copy)
    refused = decent("launch", copy / "config.toml", "-o", "new")
    assert refused.exit_code == 2
    assert "--trust" in refused.stderr
    assert not canary()
    os.environ[trust.TRUSTED] = name
    prepare_resume(copy)


@pytest.mark.parametrize("attribute", ["", ":Thing"])
@pytest.mark.parametrize(
    ("spelling", "same"),
    [
        ("train.py", True),
        ("./train.py", True),
        ("other/../train.py", True),
        ("~/train.py", True),
        ("link.py", True),
        ("other/train.py", False),
        ("missing.py", False),
        ("train", False),
    ],
)
def test_any_path_to_the_same_file_is_trusted(
    spelling: str, same: bool, attribute: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "other").mkdir()
    for file in ("train.py", "other/train.py"):
        (tmp_path / file).write_text(CODE)
    (tmp_path / "link.py").symlink_to("train.py")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv(trust.TRUSTED, spelling + attribute)
    assert trust.is_trusted(f"{tmp_path / 'train.py'}{attribute}") == same
    assert not trust.is_trusted(f"{tmp_path / 'train.py'}:Another")
