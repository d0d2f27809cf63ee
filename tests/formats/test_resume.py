"""Interrupted runs and simulations that released versions stored resume by the commands that users
run, and a file of a newer version is told from a damaged one."""

from __future__ import annotations

import json
import re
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

from decent import formats
from decent.dynamics import Acid
from decent.experts.folder.store import WEIGHTS
from decent.files import digests
from decent.model.model_file import load_metadata
from decent.observe.audit.balance import audit
from decent.runtime.shared import checkpoint_files
from decent.runtime.shared.checkpoint_files import Checkpoints
from decent.schedule import stream
from decent.worker import checkpoint as trees
from decent.worker import codecs
from formats import RELEASES

HERE = Path(__file__).parent


def copied(release: str, name: str, to: Path) -> Path:
    """Return a copy of a stored folder, to work in."""
    shutil.copytree(HERE / release / name, to / name)
    return to / name


def lines(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


@pytest.mark.parametrize("release", ["4103461", "3ad193f"])
def test_an_interrupted_run_resumes(release: str, tmp_path: Path) -> None:
    """From the step of its checkpoint, to one merged model and an audit in order."""
    run = copied(release, "broken-run", tmp_path)
    spans = [Checkpoints(run, me, 2).spans()[-1] for me in (0, 1)]
    began = [Checkpoints(run, me, 2).tree(spans[me])["clock"]["steps"] for me in (0, 1)]
    done = decent("launch", "--resume", run, "--json")
    assert done.exit_code == 0, done.output
    summary = json.loads(done.stdout)
    assert summary["merged_among"] == [0, 1]
    assert [worker["steps"] for worker in summary["workers"]] == [4000, 4000]
    assert summary["merged"]["accuracy"] > 0.5
    for me in (0, 1):
        home = run / "workers" / str(me)
        steps = [line["step"] for line in lines(home / "metrics.jsonl") if "merged" not in line]
        assert steps[:5] == [10, 20, 30, 40, 50]
        assert set(range(10, 4001, 10)) <= set(steps)
        assert len(set(steps)) == len(steps)
        gradients = [line for line in lines(home / "trace.jsonl") if line["event"] == "gradient"]
        resumed = next(line["steps"] for line in gradients if line["steps"] > began[me])
        assert resumed <= began[me] + 100
        for span in Checkpoints(run, me, 2).spans():
            assert digests.check_digest(Checkpoints(run, me, 2).path(span, "gossip"))
    audited = decent("report", "--audit", run, "--json")
    assert audited.exit_code == 0, audited.output
    unchecked = json.loads(audited.stdout)["unchecked"]
    assert len(unchecked) == (2 if release == "4103461" else 0)  # the ledgers begin anew
    assert decent("launch", "--resume", run).exit_code == 2  # it has come to its end


def test_an_interrupted_script_resumes(tmp_path: Path) -> None:
    """With optimizer, scheduler and random numbers, once the user has named it."""
    run = copied("4103461", "broken-script", tmp_path)
    script = run / "train.py"
    known = json.loads((run / "run.json").read_text())
    (run / "run.json").write_text(json.dumps(known | {"script": str(script)}))
    refused = decent("launch", "--resume", run)
    assert refused.exit_code == 2
    assert f"--trust {script}" in refused.stderr
    done = decent("launch", "--resume", run, "--trust", script)
    assert done.exit_code == 0, done.output
    for me in (0, 1):
        found = Checkpoints(run, me, 2).spans()
        assert found
        said = (run / "workers" / str(me) / "log.txt").read_text()
        steps, scheduled, moments, _ = re.findall(r"began (\d+) (\d+) (\d+) (\S+)", said)[0]
        assert int(steps) == int(scheduled) > 0
        assert int(moments) == 6  # of Adam, one for each parameter
    assert decent("report", "--audit", run).exit_code == 0


@pytest.mark.parametrize(
    ("name", "schedule", "dynamics"),
    [("broken-means", "everyone", "diloco"), ("broken-pairs", "poisson", "a2cid2")],
)
def test_a_killed_script_resumes_with_its_method(
    name: str, schedule: str, dynamics: str, tmp_path: Path
) -> None:
    """Both workers were killed at step 65 of 120. The last checkpoints of `broken-means` have two
    open parts of a mean, one of them as differences in 8 bits."""
    run = copied("2bbe3a4", name, tmp_path)
    script = Path(shutil.copy(HERE / "2bbe3a4" / "train.py", tmp_path))
    for file in (run / "run.json", run / "config.toml"):
        with digests.updating_digest(file):
            file.write_text(file.read_text().replace("/home/user/train.py", str(script)))
    done = decent("launch", "--resume", run, "--trust", script, "--json")
    assert done.exit_code == 0, done.output
    summary = json.loads(done.stdout)
    assert (summary["schedule"], summary["dynamics"]) == (schedule, dynamics)
    assert summary["merged_among"] == [0, 1]
    assert [worker["steps"] for worker in summary["workers"]] == [120, 120]
    assert summary["merged"]["accuracy"] > 0.9
    for me in (0, 1):
        log = (run / "workers" / str(me) / "log.txt").read_text()
        [(steps, scheduled, moments)] = re.findall(r"began (\d+) (\d+) (\d+)", log)
        assert 25 < int(steps) == int(scheduled) < 65
        assert int(moments) == 6  # of Adam, one for each parameter
    audited = decent("report", "--audit", run, "--json")
    assert audited.exit_code == 0, audited.output
    assert json.loads(audited.stdout)["unchecked"] == []


def test_interrupted_experts_resume(tmp_path: Path) -> None:
    """Diffusion experts kept apart end as those whose training was never interrupted."""
    ensemble = copied("4103461", "ensemble", tmp_path)
    run = copied("4103461", "broken-experts", tmp_path)
    whole = [load_file(ensemble / f"expert_{k}" / WEIGHTS) for k in (0, 1)]
    for k in (0, 1):
        shutil.rmtree(ensemble / f"expert_{k}")
    config = (run / "config.toml").read_text()
    (run / "config.toml").write_text(config.replace("/home/user/ensemble", str(ensemble)))
    done = decent("launch", "--resume", run, "--trust", "decent.experts.task:Expert")
    assert done.exit_code == 0, done.output
    for k in (0, 1):
        steps = [line["step"] for line in lines(run / f"workers/{k}/metrics.jsonl")]
        assert steps[:3] == [10, 20, 30]
        resumed = load_file(ensemble / f"expert_{k}" / WEIGHTS)
        for name, weights in whole[k].items():
            torch.testing.assert_close(resumed[name], weights, rtol=0, atol=1e-5)


@pytest.mark.parametrize("release", RELEASES)
def test_an_interrupted_simulation_resumes(release: str, tmp_path: Path) -> None:
    """And ends where an uninterrupted one does, to rounding."""
    run = copied(release, "broken-simulation", tmp_path)
    shutil.copy(run / "config.toml", tmp_path / "whole.toml")
    assert decent("simulate", "--resume", run).exit_code == 0
    assert decent("simulate", tmp_path / "whole.toml", "-o", tmp_path / "whole").exit_code == 0
    resumed, whole = (load_file(path / "merged.safetensors") for path in (run, tmp_path / "whole"))
    assert resumed.keys() == whole.keys()
    for name in whole:
        torch.testing.assert_close(resumed[name], whole[name], rtol=1e-6, atol=1e-9)
    ends = [lines(path / "curve.jsonl")[-1] for path in (run, tmp_path / "whole")]
    assert ends[0]["exchanges"] == ends[1]["exchanges"] > 0
    assert len(lines(run / "curve.jsonl")) == len(lines(tmp_path / "whole" / "curve.jsonl"))


@pytest.mark.parametrize("codec", ["exact", "topk"])
def test_open_exchanges_are_completed(codec: str) -> None:
    """Chunks were mixed at one end alone when the first release stored these four workers: the sum
    over the workers is kept, and the audit names them."""
    ledgers: dict[int, list[Any]] = {}
    c = busy(Acid(), [], ledgers, codec=codecs.get(codec, share=0.5))
    home = HERE / "4103461" / "open-exchanges" / codec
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


# numbers

FILES = ["run.json", "gossip.npz", "training.pt", "checkpoint.safetensors"]


def stored(name: str, folder: Path) -> tuple[Path, Path]:
    """Return a copy of an interrupted run or simulation, and its file of this kind."""
    if name == "checkpoint.safetensors":
        run = copied("3ad193f", "broken-simulation", folder)
        return run, run / name
    run = copied("3ad193f", "broken-run", folder)
    return run, next(path for path in run.rglob(f"*{name}"))


def renumber(path: Path, number: int) -> None:
    """Write the same file with another number of its format."""
    with digests.updating_digest(path):
        if path.suffix == ".json":
            path.write_text(json.dumps(json.loads(path.read_text()) | {formats.KEY: number}))
        elif path.suffix == ".pt":
            torch.save(torch.load(path, weights_only=True) | {formats.KEY: number}, path)
        elif path.suffix == ".safetensors":
            texts = load_metadata(path) | {formats.TEXT: str(number)}
            save_file(load_file(path), path, texts)
        else:
            values, arrays = trees.pack(checkpoint_files.read(path) | {formats.KEY: number})
            np.savez(path, **{checkpoint_files.TREE: np.frombuffer(values, np.uint8)}, **arrays)


def resume(run: Path) -> Result:
    return decent("simulate" if run.name.endswith("simulation") else "launch", "--resume", run)


@pytest.mark.parametrize("name", FILES)
def test_a_newer_file_is_refused_as_such(name: str, tmp_path: Path) -> None:
    run, path = stored(name, tmp_path)
    renumber(path, formats.FORMAT + 1)
    refused = resume(run)
    assert refused.exit_code == 2, refused.output
    assert isinstance(refused.exception, SystemExit)
    assert f"format {formats.FORMAT + 1}" in refused.stderr
    assert path.name in refused.stderr


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize("number", ["none", 0])
def test_a_damaged_file_is_refused_otherwise(name: str, number: Any, tmp_path: Path) -> None:
    run, path = stored(name, tmp_path)
    if number == 0:
        renumber(path, 0)
    else:
        path.write_bytes(path.read_bytes()[:-20])
        digests.write_digest(path)
    refused = resume(run)
    assert refused.exit_code == 2, refused.output
    assert isinstance(refused.exception, SystemExit)
    assert "newer" not in refused.stderr
    assert path.name in refused.stderr


@pytest.mark.parametrize("part", ["gossip.safetensors", "training.pt"])
def test_a_damaged_checkpoint_of_the_first_release_is_named(part: str, tmp_path: Path) -> None:
    """It had no digests; the file itself tells."""
    run = copied("4103461", "broken-run", tmp_path)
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
        assert trees.unpack(file[checkpoint_files.TREE].tobytes())[formats.KEY] == formats.FORMAT
    assert checkpoint_files.read(path) == {"me": 1, "exchanges": {}}
