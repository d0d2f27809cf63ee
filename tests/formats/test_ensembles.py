"""Ensembles that released versions stored: today's commands open them, and mean the same by them.

    RELEASE/ensemble    digits by principal components, two experts that are given labels, a router
                        trained on balanced batches, a dense model and a student
    4103461/images      digits as they are, two transformers and a router of the same kind
    04b5e068/owners     a small base, adapters of two owners with red and green pictures, and their
                        ensemble

With each are samples that its release drew.
"""

import json
import shutil
from collections.abc import Callable
from importlib import import_module
from pathlib import Path

import numpy as np
import PIL.Image
import pytest
import torch
from cli.conftest import decent
from experts.changing import contents, pictures, succeeds, train_here
from experts.conftest import ensemble
from experts.remote.serving import hosts, running_server
from safetensors import safe_open
from safetensors.numpy import load_file, save_file

from decent.compat import FORMAT, KEY, TEXT
from decent.errors import InputError, NewerFormat
from decent.experts.data import sources
from decent.experts.folder import manifest, store
from decent.experts.folder.partition import open_partition
from decent.experts.model import settings
from decent.experts.output import picture_grid
from decent.experts.remote import connect, server
from decent.files import digests
from decent.inputs import toml
from formats import RELEASES
from formats.conftest import Stored, relocate

ENSEMBLES = [(release, "ensemble") for release in RELEASES]
DRAWN = {
    "ensemble": ["-n", "10", "--label", "all", "--steps", "5"],
    "images": ["-n", "4", "--steps", "3"],
}
"""how the samples beside each ensemble were drawn"""


@pytest.mark.parametrize(("release", "name"), [*ENSEMBLES, ("4103461", "images")])
def test_samples_are_those_that_the_release_drew(
    stored: Stored, release: str, name: str, tmp_path: Path
) -> None:
    out = tmp_path / "samples.safetensors"
    done = decent(
        "experts", "sample", stored(release, name), *DRAWN[name], "--seed", "1", "-o", out
    )
    assert done.exit_code == 0, done.output
    expected, found = load_file(stored(release, f"{name}.safetensors")), load_file(out)
    assert found.keys() == expected.keys()
    np.testing.assert_allclose(found["x"], expected["x"], atol=1e-5)


@pytest.mark.long(unless=["4103461-ensemble", "ef54d4cb-ensemble"])
@pytest.mark.parametrize(("release", "name"), [*ENSEMBLES, ("4103461", "images")])
def test_it_grows_and_shrinks(
    stored: Stored, release: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(import_module("decent.cli.experts"), "_train_networks", train_here)
    folder = stored(release, name)
    second = contents(folder / "expert_1")
    succeeds("add", folder, pictures(Path("noise"), 100, channels=1))
    succeeds("remove", folder, "0", "--yes")
    assert contents(folder / "expert_0") == second
    succeeds("sample", folder, *DRAWN[name])
    succeeds("evaluate", folder, "-n", "20")


@pytest.mark.long(unless=["2bbe3a4-ensemble"])
@pytest.mark.parametrize(("release", "name"), ENSEMBLES)
def test_it_is_shown_and_evaluated(stored: Stored, release: str, name: str) -> None:
    folder = stored(release, name)
    shown = json.loads(decent("experts", "show", folder, "--json").stdout)
    assert sum(shown["sizes"]) + shown["held_out"] == shown["count"] == 1400
    assert all(module["digest"] for module in shown["modules"])
    report = json.loads(decent("experts", "evaluate", folder, "--drawn", "20", "--json").stdout)
    assert {row["name"] for row in report["rows"]} >= {"dense", "student", "full", "top_k:1"}
    assert all(0 < row["mean"] < 3 for row in report["rows"] if row["name"] != "ancestral")
    ensemble, dense = report["training"]
    assert ensemble["flops"] > 0
    if release in RELEASES[6:]:
        assert dense["flops"] > 0
    else:
        assert (dense["flops"], dense["title"]) == (None, "one model, unknown budget")


@pytest.mark.long(unless=["b8c14e86-ensemble"])
@pytest.mark.real
@pytest.mark.parametrize(("release", "name"), ENSEMBLES)
def test_training_goes_on_where_it_was_left(release: str, name: str, stored: Stored) -> None:
    folder = stored(release, name)
    expected = load_file(folder / "expert_1" / store.WEIGHTS)
    shutil.rmtree(folder / "expert_1")
    checkpoint = folder / "training" / "expert_1.safetensors"  # as the first release left it
    checkpoint.parent.mkdir(exist_ok=True)
    save_file({"parameters": np.zeros(3)}, checkpoint)
    done = decent("experts", "train", folder)
    assert done.exit_code == 0, done.output
    assert str(checkpoint) in done.stderr
    found = load_file(folder / "expert_1" / store.WEIGHTS)
    for tensor, value in expected.items():
        np.testing.assert_allclose(found[tensor], value, atol=1e-5)


def test_its_experts_are_served(stored: Stored, tmp_path: Path) -> None:
    folder, out = stored("4103461", "ensemble"), tmp_path / "samples.safetensors"
    experts = server.load_experts(folder, (0, 1), "cpu", 1)
    with running_server(experts) as there:
        tables = [
            {"number": k, "address": there.address, "digest": expert.digest}
            for k, expert in experts.items()
        ]
        file = hosts(tmp_path / "hosts.toml", *tables)
        given = [*DRAWN["ensemble"], "--seed", "1", "--experts", file, "-o", out]
        done = decent("experts", "sample", folder, *given)
    assert done.exit_code == 0, done.output
    expected = load_file(stored("4103461", "ensemble.safetensors"))
    np.testing.assert_allclose(load_file(out)["x"], expected["x"], atol=1e-5)


def test_a_router_of_a_user_s_own_has_to_be_trained_again(
    stored: Stored,
) -> None:
    """Its last layer is not known, so log π cannot be added there."""
    folder = stored("4103461", "ensemble")
    path = folder / "router" / store.WEIGHTS
    tensors = load_file(path)
    tensors["network.last.bias"] = tensors.pop("network.leave.bias")
    _replace(path, lambda: save_file(tensors, path))
    assert decent("experts", "show", folder).exit_code == 0
    done = decent("experts", "sample", folder)
    assert done.exit_code == 2
    assert "4103461" in done.stderr


def test_data_of_float64_have_the_digest_of_the_first_release(tmp_path: Path) -> None:
    """It was taken before the conversion to float32."""
    np.savez_compressed(tmp_path / "data.npz", x=np.arange(90.0).reshape(10, 9) / 90)
    data = sources.load(str(tmp_path / "data.npz"))
    assert data.x.dtype == np.float32
    assert data.digest_as_given == "c65f6bc27e0d55e9fdfb9a61d3ce2b65"


# experts of owners


def test_experts_of_owners_draw_what_they_drew(stored: Stored) -> None:
    owners = stored("04b5e068", "owners")
    relocate(owners)
    drawn = ["-n", "4", "--seed", "1", "--method", "ddim", "--steps", "5", "--strategy", "full"]
    done = decent("experts", "sample", owners / "ensemble", *drawn, "-o", "new.png")
    assert done.exit_code == 0, done.output
    with PIL.Image.open(owners / "samples.png") as expected, PIL.Image.open("new.png") as found:
        np.testing.assert_allclose(np.asarray(found, int), np.asarray(expected, int), atol=2)


def test_the_folder_of_one_owner_opens(stored: Stored) -> None:
    owners = stored("04b5e068", "owners")
    relocate(owners)
    drawn = ["-n", "1", "--method", "ddim", "--steps", "2"]
    done = decent("experts", "sample", owners / "red", *drawn, "-o", "new.png")
    assert done.exit_code == 0, done.output
    assert json.loads(Path("new.json").read_text())["drawn_by"] == ["red"]


# numbers of formats


def _replace(path: Path, write: Callable[[], object]) -> None:
    """Write a file whose digest the record beside it gives, and correct the digest."""
    old = digests.compute_digest(path)
    write()
    for record in (path.parent / "config.json", path.parent / "manifest.json"):
        if record.is_file():
            record.write_text(record.read_text().replace(old, digests.compute_digest(path)))
            digests.digest_path(record).unlink(missing_ok=True)


def _number(path: Path, number: int) -> None:
    """Give a stored file another number of its format."""
    if path.suffix == ".json":
        path.write_text(json.dumps(json.loads(path.read_text()) | {KEY: number}))
        digests.digest_path(path).unlink(missing_ok=True)
    elif path.suffix == ".toml":
        path.write_text(toml.dumps(toml.read(path) | {KEY: number}))
    elif path.suffix == ".npz":
        np.savez(path, **dict(np.load(path)) | {KEY: np.array(number)})
    else:
        tensors = load_file(path)
        _replace(path, lambda: save_file(tensors, path, {TEXT: str(number)}))


def _number_of(path: Path) -> int:
    if path.suffix == ".safetensors":
        with safe_open(path, "np") as file:
            return int(file.metadata()[TEXT])
    if path.suffix == ".npz":
        return int(np.load(path)[KEY])
    data = toml.read(path) if path.suffix == ".toml" else json.loads(path.read_text())
    return int(data[KEY])


@pytest.fixture(scope="module")
def present(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An ensemble as this version stores it, samples of it, and a file of hosts."""
    folder = ensemble(tmp_path_factory.mktemp("present") / "ensemble")
    x = torch.zeros(40, 3, 4, 4)
    picture_grid.write(folder / "samples.safetensors", x, {"seed": 0})
    np.savez(folder / "images.npz", x=x.numpy(), format=FORMAT)
    hosts(folder / "hosts.toml", {"number": 0, "address": "tcp://127.0.0.1:1"}, format=FORMAT)
    return folder


READERS: dict[str, Callable[[Path], object]] = {
    "manifest.json": manifest.read,
    "partition.safetensors": manifest.read,
    "settings.toml": settings.read_settings,
    "latent/config.json": lambda folder: store.record(folder / "latent"),
    "expert_0/config.json": lambda folder: store.record(folder / "expert_0"),
    f"expert_0/{store.WEIGHTS}": lambda folder: store.load(folder / "expert_0"),
    "latents.json": lambda folder: open_partition(folder).latents(np.arange(1)),
    "images.npz": lambda folder: sources.load(str(folder / "images.npz")),
    "samples.safetensors": lambda folder: sources.load(str(folder / "samples.safetensors")),
    "hosts.toml": lambda folder: connect(folder / "hosts.toml", 3),
}
COMMANDS: dict[str, list[str]] = {
    "latents.json": ["experts", "evaluate", "."],
    "images.npz": ["experts", "partition", "images.npz", "-o", "new"],
    "samples.safetensors": ["experts", "partition", "samples.safetensors", "-o", "new"],
    "hosts.toml": ["experts", "sample", ".", "--experts", "hosts.toml"],
}
"""a command that reads the file; for the others `decent experts sample`"""


@pytest.mark.parametrize("name", READERS)
def test_a_newer_file_is_told_from_a_damaged_one(
    name: str, present: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "ensemble"
    shutil.copytree(present, folder)
    monkeypatch.chdir(folder)
    path, command = folder / name, COMMANDS.get(name, ["experts", "sample", "."])
    assert _number_of(path) == FORMAT
    _number(path, FORMAT + 1)
    with pytest.raises(NewerFormat):
        READERS[name](folder)
    assert decent(*command).exit_code == 2
    path.write_bytes(b"\xff\x00 neither text nor tensors")
    with pytest.raises(InputError) as damaged:
        READERS[name](folder)
    assert not isinstance(damaged.value, NewerFormat)
    done = decent(*command)
    assert done.exit_code == 2
    assert done.stderr.splitlines()[-1].startswith("decent: error: ")
