"""Runs that resume after all their processes were killed, the supervisor included."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from cli.conftest import decent

from decent.compat import add_format_number
from decent.files import digests
from decent.files.writing import write_json
from decent.launcher import prepare_resume
from decent.runtime.shared import checkpoint_files
from decent.runtime.shared.checkpoint_files import Checkpoints, resume_points
from launcher.averaging import (
    both_ways,
    check_run_folder,
    config_with,
    options_for,
    until,
    with_the_default,
)
from launcher.jobs import (
    PACED,
    PATIENCE_S,
    SCRIPT,
    Job,
    Statuses,
    alive,
    below,
    config,
    locked_elsewhere,
)

COMMAND = "import sys; from decent.cli import main; main(sys.argv[1:], prog_name='decent')"
LOOP = (
    SCRIPT.replace("SGD", "Adam")
    + """
class Count:
    def __init__(self): self.seen = []
    def state_dict(self): return {"seen": self.seen}
    def load_state_dict(self, state): self.seen = state["seen"]

count = Count()
gossip.keep(count=count)
for step in range(gossip.steps, int(sys.argv[1])):
    optimizer.zero_grad()
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
    count.seen.append(step)
    gossip.step()
    time.sleep(float(sys.argv[2]))
assert count.seen == list(range(int(sys.argv[1])))
print("merged", gossip.merge(), gossip.resumed, flush=True)
"""
)


def run(folder: Path, *arguments: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-c", COMMAND, "launch", *arguments], cwd=folder, text=True,
        stdout=subprocess.PIPE, stderr=subprocess.PIPE,
    )  # fmt: skip


def kill_all(process: subprocess.Popen[str]) -> None:
    """Kill the launcher and all processes that it has started."""
    pids = {process.pid} | below(process.pid)
    for pid in pids:
        if alive(pid):
            os.kill(pid, signal.SIGKILL)
    process.communicate(timeout=PATIENCE_S)


def cut(folder: Path, workers: int) -> int:
    """Return the newest cut for which all workers have a checkpoint; 0 if there is none."""
    found = resume_points(folder, workers)
    return min((span.cut for span in found.values()), default=0) if len(found) == workers else 0


@pytest.mark.long
@pytest.mark.real
@pytest.mark.parametrize(("averaging", "times"), [("all", 2), ("pairs", 1)])
def test_a_run_whose_processes_were_all_killed_resumes(
    tmp_path: Path, times: int, averaging: str
) -> None:
    """The summary is complete, and the books balance over the whole.

    To show that no step is lost or made twice, every worker has to make all steps. By default one
    that lags skips some, as it should; tests/real/test_data.py resumes such a run.
    """
    out = tmp_path / "out"
    steps = 300
    settings = [f"steps={steps}", "runtime.chunk_kib=8", "work.shared=false", PACED]
    given = options_for(averaging) + [part for setting in settings for part in ("--set", setting)]
    process = run(tmp_path, "-n", "4", "-o", "out", "--checkpoint-every", "40", *given)
    for again in range(1, times + 1):
        reached = cut(out, 4)
        until(lambda: cut(out, 4) >= reached + 2, "two checkpoints", process)  # noqa: B023
        kill_all(process)
        assert not (out / "summary.json").exists()
        if again < times:
            process = run(tmp_path, "--resume", "out")
    done = decent("launch", "--resume", out, "--json")
    assert done.exit_code == 0, done.output
    summary = json.loads(done.stdout)
    assert add_format_number(summary) == json.loads((out / "summary.json").read_text())
    assert summary["faults"] == []
    assert summary["merged_among"] == [0, 1, 2, 3]
    assert summary["merged"]["accuracy"] > 0.3
    assert [each["steps"] for each in summary["workers"]] == [steps] * 4
    assert all(each["checkpoints"]["taken"] > 0 for each in summary["workers"])
    exchanges = [each["exchanges"] for each in summary["workers"]]
    completed, answered = (
        sum(each[key] for each in exchanges) for key in ("completed", "answered")
    )
    assert completed <= answered + 1e-6  # on a busy machine one may be broken off: half mixed
    check_run_folder(averaging, out)
    for me in range(4):
        home = out / "workers" / str(me)
        lines_ = (home / "metrics.jsonl").read_text().splitlines()
        told = [json.loads(line)["step"] for line in lines_ if "loss" in line]
        assert told[: steps // 10] == list(range(10, steps + 1, 10))
        events = [json.loads(line) for line in (home / "trace.jsonl").read_text().splitlines()]
        faults = [event for event in events if event["event"] == "fault"]
        assert [each for each in faults if each["what"] != "exchange abandoned"] == []
        done = [event["steps"] for event in events if event["event"] == "gradient"]
        assert done == sorted(set(done))
    audited = decent("report", "--audit", out)
    assert audited.exit_code == 0, audited.output
    assert audited.stdout.startswith(f"audit passed: 4 workers, {4 * steps:,} local steps, ")
    assert "one end alone" not in audited.stdout
    refused = decent("launch", "--resume", out)
    assert refused.exit_code == 2
    assert "this run has finished" in refused.stderr


@pytest.mark.real
def test_a_single_worker_resumes_with_what_it_has_kept(job: Job) -> None:
    """tests/real/test_commands.py has this with several workers."""
    struck = []

    def act(statuses: Statuses) -> None:
        if not struck and cut(job.folder / "run", 1) >= 3:
            struck.append(os.kill(os.getpid(), signal.SIGINT))

    settings = config_with("all", 1, runtime__checkpoint_every=20)
    outcome = job.run(settings, LOOP, ["150", "0.01"], act=act)
    assert outcome["interrupted"]
    (job.folder / "run/config.toml").write_text(job.config.to_toml())
    done = decent("launch", "--resume", job.folder / "run")
    assert done.exit_code == 0, done.output
    assert job.said(0)[-1] == "merged [0] True"
    assert decent("report", "--audit", job.folder / "run").exit_code == 2  # no ledger


@pytest.mark.real
def test_workers_trained_apart_resume_independently(job: Job) -> None:
    """Each continues at its own newest checkpoint, or from the start if it has none."""
    run_folder, struck = job.folder / "run", []

    def act(statuses: Statuses) -> None:
        if not struck and all(Checkpoints(run_folder, me, 1).spans() for me in (0, 1)):
            struck.append(os.kill(os.getpid(), signal.SIGINT))

    settings = config(3, merge="apart", schedule="never", runtime__checkpoint_every=20)
    pace = "(0.02, 0.01, 0.3)[me] * ('+' not in gossip.world.run)"
    uneven = LOOP.replace("float(sys.argv[2])", pace)
    assert job.run(settings, uneven, ["150", "0"], act=act)["interrupted"]
    (run_folder / "config.toml").write_text(job.config.to_toml())
    done = decent("launch", "--resume", run_folder)
    assert done.exit_code == 0, done.output
    assert "3 workers, not merged" in " ".join(done.stdout.split())
    said = [job.said(me)[-1] for me in range(3)]
    assert said == ["merged [0] True", "merged [1] True", "merged [2] False"]


@pytest.mark.long(unless=["pairs"])
@pytest.mark.real
@both_ways
def test_a_worker_that_has_finished_takes_checkpoints_for_the_others(
    job: Job, averaging: str
) -> None:
    """It waits in the merge, and delays no exchange."""
    uneven = LOOP.replace("float(sys.argv[2])", "0.0 if me == 0 else 0.01")
    settings = config_with(averaging, 2, runtime__checkpoint_every=30)
    outcome = job.run(settings, uneven, ["200", "0"])
    assert outcome["merged_among"] == [0, 1]
    assert [result["stats"]["abandoned"] for result in outcome["results"]] == [0, 0]
    late = resume_points(job.folder / "run", 2)
    assert len(late) == 2


def folder(tmp_path: Path, **summary: Any) -> Path:
    out = tmp_path / "out"
    write_json(out / "run.json", {
        "id": "ab", "workers": 3, "resumed": 0,
    })  # fmt: skip
    (out / "config.toml").write_text("workers = 3\n")
    if summary:
        write_json(out / "summary.json", summary)
    return out


def keep(out: Path, worker: int, *cuts: int) -> None:
    home = out / "workers" / str(worker) / "checkpoints"
    home.mkdir(parents=True, exist_ok=True)
    for k in cuts:
        for part in ("gossip.npz", "training.pt"):
            path = home / f"{k - 1:08d}-{k:08d}.{part}"
            if part == "training.pt":
                with digests.updating_digest(path):
                    path.write_text("")
            else:
                files = {"trace": 0, "books": 0}
                tree = {"me": worker, "since": k - 1, "cut": k, "s": 1.0, "files": files}
                checkpoint_files.write(path, tree)


def test_runs_that_cannot_be_resumed(tmp_path: Path) -> None:
    def refused(*words: str) -> None:
        done = decent("launch", "--resume", tmp_path / "out")
        assert done.exit_code == 2, done.output
        for word in words:
            assert word in done.stderr
        assert not (tmp_path / "out" / "workers" / "0" / "log.txt").exists()

    refused("not the folder of a run")
    (tmp_path / "out").mkdir()
    refused("not the folder of a run", "config.toml and run.json")
    ended = {"faults": [], "merged_among": [0, 1, 2], "interrupted": False}
    folder(tmp_path, **ended)
    refused("this run has finished")
    out = folder(tmp_path, **ended | {"faults": [{}], "interrupted": True})
    (out / "merged.safetensors").touch()
    refused("this run has finished")
    (out / "merged.safetensors").unlink()  # nothing was merged, or it was not written
    refused("has no checkpoint", "--checkpoint-every")
    keep(out, 0, 3, 4)
    keep(out, 2, 4)
    refused("worker 1 has no checkpoint", "--restarts")
    keep(out, 1, 1, 2)
    refused("worker 1 has no checkpoint")
    (out / "summary.json").unlink()
    with locked_elsewhere(out):
        keep(out, 1, 4)
        refused("this run is still running")


def test_a_run_that_cannot_grow_resumes_only_with_its_size(tmp_path: Path) -> None:
    out = folder(tmp_path)
    for worker in range(3):
        keep(out, worker, 1)
    done = decent("launch", "--resume", out, "-n", "4")
    assert done.exit_code == 2
    assert "cannot go on with -n 4" in " ".join(done.stderr.split())


@pytest.mark.parametrize("option", ["--seed 1", "--set steps=5", "-o x"])
def test_a_run_resumes_without_other_settings(tmp_path: Path, option: str) -> None:
    out = folder(tmp_path)
    for worker in range(3):
        keep(out, worker, 1)
    done = decent("launch", "--resume", out, *option.split())
    assert done.exit_code == 2
    assert "--resume uses the configuration" in " ".join(done.stderr.split())
    assert decent("launch", "digits", "--resume", out).exit_code == 2


def test_the_newest_consistent_checkpoints_are_used(tmp_path: Path) -> None:
    out = folder(tmp_path)
    keep(out, 0, 1, 2, 3)
    keep(out, 1, 1, 2)
    keep(out, 2, 2, 3)
    found = prepare_resume(out)
    assert {worker: span.cut for worker, span in found.spans.items()} == {0: 2, 1: 2, 2: 2}
    assert found.name == "ab+1"


@pytest.mark.long
@pytest.mark.real
@with_the_default
def test_a_worker_without_a_checkpoint_rejoins_the_others(tmp_path: Path, averaging: str) -> None:
    out = tmp_path / "out"
    settings = [*options_for(averaging), "--set", "steps=300", "--set", PACED]
    process = run(tmp_path, "-n", "3", "-o", "out", "--checkpoint-every", "30", *settings)
    until(lambda: cut(out, 3) >= 3, "three checkpoints", process)
    kill_all(process)
    for file in (out / "workers/1/checkpoints").iterdir():
        file.unlink()
    assert "worker 1 has no checkpoint" in decent("launch", "--resume", out).stderr
    done = decent("launch", "--resume", out, "--restarts", "1", "--json")
    assert done.exit_code == 0, done.output
    summary = json.loads(done.stdout)
    assert summary["merged_among"] == [0, 1, 2]
    assert [each["steps"] for each in summary["workers"]] == [300] * 3
    check_run_folder(averaging, out)
    assert decent("report", "--audit", out).exit_code == 0


def test_a_damaged_checkpoint_is_named_and_skipped(tmp_path: Path) -> None:
    """The checkpoints before it are used if all workers have them; otherwise it is an error."""
    out = folder(tmp_path)
    for worker in range(3):
        keep(out, worker, 1, 2, 3)
    files = Checkpoints(out, 1, 3)
    for cut, part in ((3, "training"), (2, "gossip")):
        path = files.path(files.spans()[cut - 1], part)  # type: ignore[arg-type]
        path.write_bytes(b"\x01")
        found = prepare_resume(out)
        assert {span.cut for span in found.spans.values()} == {cut - 1}
        assert f"{path} was changed after it was written" in found.damaged[-1]
        assert files.newest() == files.spans()[cut - 2]
    path = files.path(files.spans()[0], "gossip")
    path.write_bytes(b"\x01")
    refused = decent("launch", "--resume", out)
    assert refused.exit_code == 2
    assert f"{path} was changed after it was written" in " ".join(refused.stderr.split())
    assert "worker 1 has no checkpoint" in refused.stderr


@pytest.mark.parametrize("text", ["[]", "{", "\udcff", '{"id": 3, "workers": "x"}', "[" * 99_999])
def test_invalid_run_json_is_one_line(tmp_path: Path, text: str) -> None:
    out = folder(tmp_path)
    keep(out, 0, 1)
    (out / "run.json").write_bytes(text.encode(errors="surrogateescape"))
    done = decent("launch", "--resume", out)
    assert done.exit_code == 2
    assert "run.json" in " ".join(done.stderr.split())
    assert done.stderr.startswith("decent: error: ")
