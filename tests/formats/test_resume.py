"""Interrupted runs that releases stored resume, with real workers, by the commands of users."""

import json
import re
import shutil
import socket
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch
from cli.conftest import decent
from safetensors.torch import load_file

from decent.experts.folder.store import WEIGHTS
from decent.files import digests
from decent.launcher.friends.invitation import InvitationCode
from decent.observe.summary import read_summary
from decent.runtime.shared.checkpoint_files import Checkpoints
from decent.worker.codes.coder import IN_FACTORS
from decent.worker.wire.messages import Content, Terms
from formats.conftest import Stored, relocate, replace_text

pytestmark = pytest.mark.real


def lines(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


@pytest.mark.long(unless=["3ad193f"])
@pytest.mark.parametrize("release", ["4103461", "3ad193f"])
def test_an_interrupted_run_resumes(release: str, stored: Stored) -> None:
    """From the step of its checkpoint, to one merged model and an audit in order."""
    run = stored(release, "broken-run")
    replace_text([run / "config.toml", run / "run.json"], " 4000", " 600")  # steps, to save time
    spans = [Checkpoints(run, me, 2).spans()[-1] for me in (0, 1)]
    began = [
        Checkpoints(run, me, 2).load_communicator_state(spans[me])["clock"]["steps"]
        for me in (0, 1)
    ]
    done = decent("launch", "--resume", run, "--json")
    assert done.exit_code == 0, done.output
    summary = json.loads(done.stdout)
    assert summary["merged_among"] == [0, 1]
    assert [worker["steps"] for worker in summary["workers"]] == [600, 600]
    assert summary["merged"]["accuracy"] > 0.5
    for me in (0, 1):
        home = run / "workers" / str(me)
        steps = [line["step"] for line in lines(home / "metrics.jsonl") if "merged" not in line]
        assert steps[:5] == [10, 20, 30, 40, 50]
        assert set(range(10, 601, 10)) <= set(steps)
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


def test_an_interrupted_script_resumes(stored: Stored) -> None:
    """With optimizer, scheduler and random numbers, once the user has named it."""
    run = stored("4103461", "broken-script")
    script = run / "train.py"
    known = json.loads((run / "run.json").read_text())
    known |= {"script": str(script), "arguments": ["200"]}  # fewer steps, to save time
    (run / "run.json").write_text(json.dumps(known))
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


@pytest.mark.long(
    unless=["2bbe3a4-broken-means-everyone-diloco", "04b5e068-broken-continuous-continuous-gossip"]
)
@pytest.mark.parametrize(
    ("release", "name", "schedule", "dynamics"),
    [
        ("2bbe3a4", "broken-means", "everyone", "diloco"),
        ("2bbe3a4", "broken-pairs", "poisson", "a2cid2"),
        ("04b5e068", "broken-continuous", "continuous", "gossip"),
    ],
)
def test_a_killed_script_resumes_with_its_method(
    release: str, name: str, schedule: str, dynamics: str, stored: Stored
) -> None:
    """Both workers were killed at step 65 of 120. The last checkpoints of `broken-means` have two
    open parts of a mean, one of them as differences in 8 bits."""
    run = stored(release, name)
    summary = check_resumes(run, stored(release, "train.py"), 120)
    assert (summary["schedule"], summary["dynamics"]) == (schedule, dynamics)
    assert summary["merged"]["accuracy"] > 0.9
    for me in (0, 1):
        log = (run / "workers" / str(me) / "log.txt").read_text()
        [(steps, scheduled, moments)] = re.findall(r"began (\d+) (\d+) (\d+)", log)
        assert 25 < int(steps) == int(scheduled) < 65
        assert int(moments) == 6  # of Adam, one for each parameter


@pytest.mark.long(unless=["b8c14e86"])
@pytest.mark.parametrize("release", ["04b5e068", "efc0e2ed", "b8c14e86"])
@pytest.mark.usefixtures("preloaded")
def test_an_interrupted_trainer_resumes(release: str, stored: Stored) -> None:
    """The script knows nothing of decent. It fails unless it ends with the right weights."""
    check_resumes(stored(release, "broken-trainer"), stored(release, "trainer.py"), 320)


@pytest.mark.long(
    unless=[
        "efc0e2ed-broken-continuous-train.py-192",
        "b8c14e86-broken-topk-train.py-192",
        "6cb29501-broken-loop-plain.py-320",
        "6cb29501-broken-one-bit-train.py-132",
        "9c0dae53-broken-one-bit-train.py-192",
        "ef54d4cb-broken-loop-plain.py-320",
    ]
)
@pytest.mark.parametrize(
    ("release", "name", "script", "steps"),
    [
        ("efc0e2ed", "broken-loop", "plain.py", 320),
        ("efc0e2ed", "broken-continuous", "train.py", 192),
        ("b8c14e86", "broken-loop", "plain.py", 320),
        ("b8c14e86", "broken-gossip", "plain.py", 320),
        ("b8c14e86", "broken-topk", "train.py", 192),
        ("6cb29501", "broken-loop", "plain.py", 320),
        ("6cb29501", "broken-gossip", "plain.py", 320),
        ("6cb29501", "broken-one-bit", "train.py", 132),
        ("6cb29501", "broken-diloco", "train.py", 192),
        ("9c0dae53", "broken-loop", "plain.py", 320),
        ("9c0dae53", "broken-gossip", "plain.py", 320),
        ("9c0dae53", "broken-one-bit", "train.py", 192),
        ("9c0dae53", "broken-diloco", "train.py", 192),
        ("ef54d4cb", "broken-loop", "plain.py", 320),
        ("ef54d4cb", "broken-gossip", "plain.py", 320),
        ("ef54d4cb", "broken-one-bit", "train.py", 192),
        ("ef54d4cb", "broken-diloco", "train.py", 192),
        ("0f713df5", "broken-loop", "plain.py", 320),
        ("0f713df5", "broken-gossip", "plain.py", 320),
        ("0f713df5", "broken-one-bit", "train.py", 192),
        ("0f713df5", "broken-diloco", "train.py", 192),
        ("0f713df5", "broken-factors", "wide.py", 320),
    ],
)
def test_an_interrupted_loop_resumes(
    release: str, name: str, script: str, steps: int, stored: Stored
) -> None:
    """`plain.py` knows nothing of decent, and `train.py` has a Gossip."""
    check_resumes(stored(release, name), stored(release, script), steps)


def test_a_run_resumes_with_its_pickled_schedule(stored: Stored) -> None:
    """The object, of a class in `starter.py`, lets only worker 1 start exchanges."""
    run = stored("ef54d4cb", "broken-object")
    stored("ef54d4cb", "starter.py")
    [loader] = stored("ef54d4cb", ".decent").glob("objects/*/*.py")
    replace_text([loader], "/home/user", run.parent.as_posix())
    before = read_summary(run / "summary.json")["workers"][1]["exchanges"]["started"]
    script = stored("ef54d4cb", "train.py")
    summary = check_resumes(run, script, 192, "--trust", f"{loader}:OneStarts")
    started = [worker["exchanges"]["started"] for worker in summary["workers"]]
    assert started[0] == 0
    assert started[1] > before > 0


def test_gossip_resumes_in_the_middle_of_an_exchange_of_factors(stored: Stored) -> None:
    """If an end lost its z or its half, the edge would begin a new generation, and count from 0."""
    run = stored("ef54d4cb", "broken-factors")
    before = newest_state(run, 1)
    number, (terms, _), *_ = before["exchanges"]["edges"][0]["pieces"][0]
    assert terms[0] == IN_FACTORS
    check_resumes(run, stored("ef54d4cb", "wide.py"), 320)
    for me in (0, 1):
        after = newest_state(run, me)
        edge = after["exchanges"]["edges"][1 - me]
        assert edge["generation"] == 0
        assert edge["pieces"][0][0] == after["stats"]["completed"] > number + 1
        assert after["stats"]["factored_values"] > before["stats"]["factored_values"]


def test_the_default_method_resumes_with_updates_in_one_bit(stored: Stored) -> None:
    """Worker 0 holds an own update in the dense code, and worker 1 keeps one of each worker."""
    run = stored("0f713df5", "broken-dense")
    before = [newest_state(run, me) for me in (0, 1)]
    updates = [*before[0]["means"]["held"], *before[1]["means"]["history"]["kept"]]
    assert [msgspec.convert(content, Content).layers for content, *_ in updates] == [1, 1, 1]
    check_resumes(run, stored("0f713df5", "dense.py"), 320)
    for me in (0, 1):
        after = newest_state(run, me)
        assert after["means"]["forks"] == [0, 0]
        assert after["stats"]["dense_rounds"] > before[me]["stats"]["dense_rounds"]


def test_gossip_resumes_with_halves_in_one_bit(stored: Stored) -> None:
    """Each end has its z, and its half of the latest exchange in the dense code."""
    run = stored("0f713df5", "broken-dense-gossip")
    before = [newest_state(run, me) for me in (0, 1)]
    for me in (0, 1):
        [(_, _, (terms, _), *_)] = before[me]["exchanges"]["edges"][1 - me]["pieces"]
        assert msgspec.convert(terms, Terms).layers == 1
    check_resumes(run, stored("0f713df5", "dense.py"), 320)
    for me in (0, 1):
        after = newest_state(run, me)
        assert after["exchanges"]["edges"][1 - me]["generation"] == 0
        assert after["stats"]["completed"] > before[me]["stats"]["completed"]


def newest_state(run: Path, me: int) -> dict[str, Any]:
    """Return the communicator's state in the newest checkpoint of one of two workers."""
    checkpoints = Checkpoints(run, me, 2)
    return checkpoints.load_communicator_state(checkpoints.spans()[-1])


def check_resumes(run: Path, script: Path, steps: int, *options: str) -> Any:
    """Resume a run and return its summary. All workers have to be merged after `steps`, and to
    pass the audit."""
    workers = len([*run.glob("workers/*")])
    relocate(run)
    done = decent("launch", "--resume", run, "--trust", script, *options, "--json")
    assert done.exit_code == 0, done.output
    summary = json.loads(done.stdout)
    assert summary["merged_among"] == [*range(workers)]
    assert [worker["steps"] for worker in summary["workers"]] == [steps] * workers
    audited = decent("report", "--audit", run, "--json")
    assert audited.exit_code == 0, audited.output
    assert json.loads(audited.stdout)["unchecked"] == []
    return summary


def test_an_invited_run_continues_when_its_command_is_repeated(stored: Stored) -> None:
    """It was stopped at step 47 of 120, and the friend's machine is still off."""
    run = stored("04b5e068", "invited")
    stored("04b5e068", "train.py")
    relocate(run)
    for port in (29490, 29491):  # the folder names them, so nothing else may listen there
        socket.create_server(("", port)).close()
    before = InvitationCode.parse((run / "invitation.txt").read_text())
    command = "launch --invite 1 --announce 127.0.0.1 --name pc --set runtime.chunk_kib=128"
    done = decent(*command.split(), "-o", run, "train.py")
    assert done.exit_code == 0, done.output
    assert re.findall(r"began (\d+)", (run / "workers/0/log.txt").read_text()) == ["47"]
    summary = read_summary(run / "summary.json")
    assert summary["merged_among"] == [0]
    assert summary["merged"]["accuracy"] > 0.9
    assert [machine["name"] for machine in summary["machines"]] == ["pc", "laptop"]
    assert InvitationCode.parse((run / "invitation.txt").read_text()).run == before.run


def test_interrupted_experts_resume(stored: Stored) -> None:
    """Diffusion experts kept apart end as those whose training was never interrupted."""
    ensemble = stored("4103461", "ensemble")
    run = stored("4103461", "broken-experts")
    whole = [load_file(ensemble / f"expert_{k}" / WEIGHTS) for k in (0, 1)]
    for k in (0, 1):
        shutil.rmtree(ensemble / f"expert_{k}")
    relocate(run)
    done = decent("launch", "--resume", run, "--trust", "decent.experts.task:Expert")
    assert done.exit_code == 0, done.output
    for k in (0, 1):
        steps = [line["step"] for line in lines(run / f"workers/{k}/metrics.jsonl")]
        assert steps[:3] == [10, 20, 30]
        resumed = load_file(ensemble / f"expert_{k}" / WEIGHTS)
        for name, weights in whole[k].items():
            torch.testing.assert_close(resumed[name], weights, rtol=0, atol=1e-5)
