"""Checkpoints that releases stored are read, and newer ones are told from damaged ones.

Runs that continue from them are in test_resume.py.
"""

import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from cli.conftest import decent
from click.testing import Result
from safetensors.torch import load_file, save_file
from worker.ledgers import as_written
from worker.test_checkpoints import busy, stride

from decent import compat
from decent.dynamics import Acid
from decent.files import digests
from decent.launcher import prepare_resume
from decent.model.model_file import load_metadata
from decent.observe.audit.balance import audit
from decent.runtime.shared import checkpoint_files
from decent.schedule import stream
from decent.worker import checkpoint as trees
from decent.worker.codes import codecs
from formats import RELEASES
from formats.conftest import Stored


@pytest.mark.long(unless=["4103461"])
@pytest.mark.parametrize("release", RELEASES)
def test_an_interrupted_simulation_resumes(release: str, stored: Stored, tmp_path: Path) -> None:
    """And ends where an uninterrupted one does, to rounding."""
    run = stored(release, "broken-simulation")
    shutil.copy(run / "config.toml", tmp_path / "whole.toml")
    assert decent("simulate", "--resume", run).exit_code == 0
    assert decent("simulate", tmp_path / "whole.toml", "-o", tmp_path / "whole").exit_code == 0
    resumed, whole = (load_file(path / "merged.safetensors") for path in (run, tmp_path / "whole"))
    assert resumed.keys() == whole.keys()
    for name in whole:
        torch.testing.assert_close(resumed[name], whole[name], rtol=1e-6, atol=1e-9)
    curves = [(path / "curve.jsonl").read_text().splitlines() for path in (run, tmp_path / "whole")]
    ends = [json.loads(curve[-1]) for curve in curves]
    assert ends[0]["exchanges"] == ends[1]["exchanges"] > 0
    assert len(curves[0]) == len(curves[1])


def test_a_worker_whose_checkpoints_are_elsewhere_may_rejoin(stored: Stored) -> None:
    run = stored("3ad193f", "broken-run")
    other = checkpoint_files.Checkpoints(run, 1, 2)
    other.publish_listing(other.spans())
    shutil.rmtree(other.worker_folder)
    assert [*prepare_resume(run, restarts=1).spans] == [0]


@pytest.mark.long(unless=["topk"])
@pytest.mark.parametrize("codec", ["exact", "topk"])
def test_open_exchanges_are_completed(unpacked: Path, codec: str) -> None:
    """Chunks were mixed at one end alone when the first release stored these four workers: the sum
    over the workers is kept, and the audit names them."""
    ledgers: dict[int, list[Any]] = {}
    c = busy(Acid(), [], ledgers, codec=codecs.get(codec, share=0.5))
    home = unpacked / "4103461" / "open-exchanges" / codec
    c.saved = {me: [checkpoint_files.read(home / f"{me}.gossip.safetensors")] for me in range(4)}
    open_ = [each for own in c.saved.values() for each in own[0]["exchanges"]["open"].values()]
    assert any(exchange["said"] for exchange in open_)
    assert len(c.resume_all()) == 4
    assert c.run(500.0).finished()
    c.close()
    starts = stream(3, "initial").normal(size=(4, 20)).sum(0)
    moved = np.sum([stride(3, me, step, 20) for me in range(4) for step in range(40)], axis=0)
    np.testing.assert_allclose(c.total().sum(0), 2 * (starts + moved), atol=1e-9)
    report = audit(as_written(ledgers))
    assert report.balanced, report.findings
    assert report.one_sided


@pytest.mark.parametrize("part", ["exchanges", "means", "progress"])
def test_upgraded_checkpoints_have_the_keys_of_the_latest_release(
    unpacked: Path, part: str
) -> None:
    """Workers restore them without defaults. A part has one set of keys for each method."""

    def keys_in(release: str) -> set[frozenset[str]]:
        files = (unpacked / release).rglob("*.gossip.*")
        states = [checkpoint_files.read(file) for file in files if file.suffix != digests.SUFFIX]
        assert states
        return {frozenset(state[part]) for state in states if part in state}

    *earlier, latest = RELEASES
    expected = keys_in(latest)
    for release in earlier:
        assert keys_in(release) <= expected, release


# numbers

READ_BY_THE_COMMAND = ["run.json", "gossip.npz", "checkpoint.safetensors"]
READ_BY_A_WORKER = pytest.param("training.pt", marks=pytest.mark.real)
FILES = [*READ_BY_THE_COMMAND, READ_BY_A_WORKER]


def run_with(name: str, stored: Stored) -> tuple[Path, Path]:
    """Return a copy of an interrupted run or simulation, and its file of this kind."""
    if name == "checkpoint.safetensors":
        run = stored("3ad193f", "broken-simulation")
        return run, run / name
    run = stored("3ad193f", "broken-run")
    return run, next(path for path in run.rglob(f"*{name}"))


def renumber(path: Path, number: int) -> None:
    """Write the same file with another number of its format."""
    with digests.updating_digest(path):
        if path.suffix == ".json":
            path.write_text(json.dumps(json.loads(path.read_text()) | {compat.KEY: number}))
        elif path.suffix == ".pt":
            torch.save(torch.load(path, weights_only=True) | {compat.KEY: number}, path)
        elif path.suffix == ".safetensors":
            texts = load_metadata(path) | {compat.TEXT: str(number)}
            save_file(load_file(path), path, texts)
        else:
            values, arrays = trees.pack(checkpoint_files.read(path) | {compat.KEY: number})
            np.savez(path, **{checkpoint_files.TREE: np.frombuffer(values, np.uint8)}, **arrays)


def resume(run: Path) -> Result:
    return decent("simulate" if run.name.endswith("simulation") else "launch", "--resume", run)


@pytest.mark.parametrize("name", FILES)
def test_a_newer_file_is_refused_as_such(name: str, stored: Stored) -> None:
    run, path = run_with(name, stored)
    renumber(path, compat.FORMAT + 1)
    refused = resume(run)
    assert refused.exit_code == 2, refused.output
    assert isinstance(refused.exception, SystemExit)
    assert f"format {compat.FORMAT + 1}" in refused.stderr
    assert path.name in refused.stderr


@pytest.mark.parametrize("name", FILES)
def test_a_file_without_its_end_is_refused_as_damaged(name: str, stored: Stored) -> None:
    run, path = run_with(name, stored)
    path.write_bytes(path.read_bytes()[:-20])
    digests.write_digest(path)
    require_damaged(run, path)


@pytest.mark.parametrize("name", READ_BY_THE_COMMAND)
def test_a_file_of_format_0_is_refused_as_damaged(name: str, stored: Stored) -> None:
    run, path = run_with(name, stored)
    renumber(path, 0)
    require_damaged(run, path)


def require_damaged(run: Path, path: Path) -> None:
    """Fail unless the run is refused because of this file, and not as one of a newer version."""
    refused = resume(run)
    assert refused.exit_code == 2, refused.output
    assert isinstance(refused.exception, SystemExit)
    assert "newer" not in refused.stderr
    assert path.name in refused.stderr


@pytest.mark.parametrize("part", ["gossip.safetensors", "training.pt"])
def test_a_damaged_checkpoint_of_the_first_release_is_named(part: str, stored: Stored) -> None:
    """It had no digests; the file itself tells."""
    run = stored("4103461", "broken-run")
    path = next(run.rglob(f"*{part}"))
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 255
    path.write_bytes(data if part == "training.pt" else data[:-20])
    refused = resume(run)
    assert refused.exit_code == 2, refused.output
    assert path.name in refused.stderr


def test_what_is_written_has_its_number(tmp_path: Path) -> None:
    path = tmp_path / "x.gossip.npz"
    checkpoint_files.write(path, {"me": 1, "exchanges": {}})
    with np.load(path) as file:
        assert trees.unpack(file[checkpoint_files.TREE].tobytes())[compat.KEY] == compat.FORMAT
    assert checkpoint_files.read(path) == {"me": 1, "exchanges": {}}
