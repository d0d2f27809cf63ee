"""`decent dev replay`: real runs are repeated to the bit, and the first difference is reported."""

import json
import math
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from cli.conftest import decent
from click.testing import Result

from decent import config as configs
from decent.files import digests
from decent.files.run_folder import MERGED, RunFolder
from decent.inputs import trust
from decent.inputs.script import Script
from decent.learning import Trainer
from decent.model.model_file import load_state
from decent.runtime.replay import replay as again
from launcher.jobs import Job, KillAt, Statuses, config

pytestmark = pytest.mark.real
SMOOTH = f"{Path(__file__).with_name('smooth_task.py')}:SmoothDigits"
SLOW = f"{Path(__file__).with_name('slow_task.py')}:SlowDigits"
STEPS = 100
MANY = {"topology__rate": 0.5, "runtime__chunk_kib": 16, "runtime__record": "true"}


@pytest.fixture(scope="module")
def recorded(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run of three workers, and some hundred chunks."""
    trust.add_trusted(SMOOTH)  # for copies of the run
    return run(Job(tmp_path_factory.mktemp("recorded")), optimizer="Adam", task__name=SMOOTH)


def run(job: Job, act: Any = None, **settings: Any) -> Path:
    job.run(config(3, **{"steps": STEPS, **MANY, **settings}), act=act)
    configs.write_config(job.config, job.folder / "run")
    return job.folder / "run"


def same(done: Result) -> str:
    assert done.exit_code == 0, done.output
    return str(done.stdout)


def different(done: Result) -> str:
    assert done.exit_code == 1, done.output
    assert done.stdout == ""
    return str(done.stderr.splitlines()[-1])


def test_a_replay_equals_the_run(recorded: Path) -> None:
    said = same(decent("dev", "replay", recorded))
    assert said.startswith("the same to the bit: 300 steps and ")
    results = [json.loads(file.read_text()) for file in recorded.glob("workers/*/result.json")]
    exchanges = sum(each["stats"]["started"] for each in results)
    assert exchanges > 30
    assert f" {exchanges} exchanges of 3 workers, and 3 final models" in said


def test_a_worker_as_it_was_at_a_moment(recorded: Path, tmp_path: Path) -> None:
    """After its merge it has what all have."""
    lines = tape(recorded, 1)
    last_s = [line[1] for line in lines if line[0] == "s"][-1]
    out = tmp_path / "then.safetensors"
    said = same(
        decent("dev", "replay", recorded, "--worker", "1", "--until", f"{last_s}s", "-o", out)
    )
    assert said == f"the same to the bit until worker 1 reached step 100, {last_s:.3f} s\n"
    then, merged = load_state(out), load_state(recorded / MERGED)
    assert all(torch.equal(then[name], merged[name]) for name in merged)
    said = same(decent("dev", "replay", recorded, "--until", "40"))
    assert said.startswith("the same to the bit until worker 0 reached step 40, ")


def tape(run: Path, worker: int) -> list[list[Any]]:
    text = (run / f"workers/{worker}/tape.jsonl").read_text()
    return [json.loads(line) for line in text.splitlines()]


def write_tape(run: Path, worker: int, lines: list[list[Any]]) -> None:
    file = RunFolder(run).worker(worker).tape
    file.write_text("".join(json.dumps(line) + "\n" for line in lines))
    digests.write_digest(file)


def step_not_counted(lines: list[list[Any]]) -> int:
    """A chunk was sent before the local step that has made it due."""
    counts = [k for k, line in enumerate(lines) if line[0] == "steps"]
    for before, own, after in zip(counts, counts[1:], counts[2:], strict=False):
        sent = [k for k in range(own, after) if lines[k][0] == "out"]
        if 0 < lines[before][1] < lines[own][1] and sent and lines[sent[0]][3] == "request":
            lines[own][1:] = lines[before][1:]
            return own
    raise AssertionError("no exchange follows a step")


def left_out(lines: list[list[Any]]) -> int:
    """A greeting has never come, which the worker has answered."""
    k = next(
        k
        for k, line in enumerate(lines)
        if line[0] == "in" and lines[k + 2][:2] == ["out", line[1]] and lines[k + 2][3] == "hello"
    )
    del lines[k]
    return k


def connected_again(lines: list[list[Any]]) -> int:
    """There was a new connection, on which the worker has to greet."""
    first_sent = next(k for k, line in enumerate(lines) if line[0] == "out")
    k = next(k for k, line in enumerate(lines) if k > first_sent and line[0] == "s")
    lines.insert(k + 1, ["found", 0, "connected", "", 0.0])
    return k


@pytest.mark.parametrize("change", [step_not_counted, left_out])
def test_one_changed_line_is_found(
    recorded: Path, tmp_path: Path, change: Callable[[list[list[Any]]], int]
) -> None:
    copy = shutil.copytree(recorded, tmp_path / "copy")
    lines, file = tape(copy, 2), copy / "workers/2/tape.jsonl"
    at = change(lines)
    file.write_text("".join(json.dumps(line) + "\n" for line in lines))
    damaged = decent("dev", "replay", copy)
    assert damaged.exit_code == 2
    assert "tape.jsonl was changed after it was written" in damaged.stderr
    digests.write_digest(file)
    said = different(decent("dev", "replay", copy))
    assert "the first difference is at worker 2, step " in said
    next_sent = next(k for k in range(at, len(lines)) if lines[k][0] == "out")
    assert int(said.rpartition(", line ")[2].rstrip(")")) in range(at, next_sent + 2)


def test_what_the_connections_have_found_is_replayed(recorded: Path, tmp_path: Path) -> None:
    copy = shutil.copytree(recorded, tmp_path / "copy")
    change_tape(connected_again)(copy)
    said = different(decent("dev", "replay", copy))
    assert "the first difference is at worker 2, " in said
    assert "it sends worker 0 a hello" in said


def test_one_flipped_bit_is_found(recorded: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The last of one parameter of worker 1, at the start."""
    of = Trainer.of

    def flipped(config: configs.Config, worker: int, workers: int) -> Trainer:
        trainer = of(config, worker, workers)
        if worker == 1:
            next(trainer.model.parameters()).data.view(torch.int32)[0, 0] ^= 1
        return trainer

    monkeypatch.setattr(Trainer, "of", flipped)
    said = different(decent("dev", "replay", recorded))
    assert "the first difference is at worker 1, step " in said
    assert "(exchange 0, chunk 0), but with other content than in the run" in said


# recorded on another kind of processor


@pytest.fixture
def elsewhere(recorded: Path, tmp_path: Path) -> Path:
    """The run as one that was recorded on a machine that rounds otherwise."""
    copy = shutil.copytree(recorded, tmp_path / "elsewhere")
    for file in copy.glob("workers/*/result.json"):
        told = json.loads(file.read_text())
        told["arithmetic"]["processor"] = "Analytical Engine"
        file.write_text(json.dumps(told))
        digests.write_digest(file)
    return copy


def rounds_otherwise(monkeypatch: pytest.MonkeyPatch) -> None:
    """From now on each step of a training ends with other last bits."""
    step = Trainer.step

    def stepped(trainer: Trainer) -> float:
        loss = step(trainer)
        towards = torch.tensor(math.inf if trainer.steps % 2 else -math.inf)
        for parameter in trainer.model.parameters():
            parameter.data.copy_(torch.nextafter(parameter.data, towards))
        return loss

    monkeypatch.setattr(Trainer, "step", stepped)


@pytest.mark.long
def test_other_rounding_is_a_difference_only_on_the_same_processor(
    recorded: Path, elsewhere: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert same(decent("dev", "replay", elsewhere)).startswith(
        "the same to the bit: 300 steps and "
    )
    rounds_otherwise(monkeypatch)
    different(decent("dev", "replay", recorded))
    said = same(decent("dev", "replay", elsewhere))
    assert said.startswith("the same messages: 300 steps and ")
    assert "Analytical Engine" in said
    same(decent("dev", "replay", elsewhere, "--until", "40"))
    for file in elsewhere.glob("workers/*/result.json"):  # as earlier versions wrote it
        told = json.loads(file.read_text())
        del told["arithmetic"]
        file.write_text(json.dumps(told))
        digests.write_digest(file)
    assert same(decent("dev", "replay", elsewhere)).startswith("the same messages: ")


@pytest.mark.long
def test_a_long_run_is_measured_by_what_rounding_makes_of_it(
    elsewhere: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Here a short one, of which no difference counts as small."""
    monkeypatch.setattr(again, "TOLERANCE", 0.0)
    rounds_otherwise(monkeypatch)
    same(decent("dev", "replay", elsewhere))
    always_one_step_later(elsewhere)
    assert "the first difference is at worker " in different(decent("dev", "replay", elsewhere))


def change_tape(change: Callable[[list[list[Any]]], int]) -> Callable[[Path], None]:
    def changed(run: Path) -> None:
        lines = tape(run, 2)
        change(lines)
        write_tape(run, 2, lines)

    return changed


def always_one_step_later(run: Path) -> None:
    """Let all chunks be mixed one local step later.

    A single one would not do, where only the final models are compared: later exchanges even out
    its effect, and how many follow depends on the timing of the run.
    """
    for worker in range(3):
        lines = tape(run, worker)
        for line in lines:
            if line[0] == "steps" and 0 < line[1] < STEPS:
                line[1] += 1
        write_tape(run, worker, lines)


def change_config(*overrides: str) -> Callable[[Path], None]:
    return lambda run: configs.write_config(configs.load(RunFolder(run).config, overrides), run)


@pytest.mark.long(unless=["one step later", "a packet less", "seed", "dynamics"])
@pytest.mark.parametrize(
    "change",
    [
        always_one_step_later,
        change_tape(left_out),
        change_config("seed=7"),
        change_config("dynamics=noloco"),
        change_config("batch_size=15"),
    ],
    ids=["one step later", "a packet less", "seed", "dynamics", "batch size"],
)
def test_a_fault_is_found_on_another_processor_too(
    elsewhere: Path, monkeypatch: pytest.MonkeyPatch, change: Callable[[Path], None]
) -> None:
    change(elsewhere)
    rounds_otherwise(monkeypatch)
    assert "the first difference is at worker " in different(decent("dev", "replay", elsewhere))


@pytest.mark.long(unless=["scaffnew"])
@pytest.mark.parametrize("dynamics", ["scaffnew", "noloco"])
def test_a_death_is_repeated_too(job: Job, dynamics: str) -> None:
    folder = run(job, KillAt(1, "training", 60), steps=250, dynamics=dynamics, task__name=SLOW)
    assert "2 final models" in same(decent("dev", "replay", folder))


def test_runs_that_cannot_be_replayed(tmp_path: Path) -> None:
    def refused(*given: str | Path) -> str:
        done = decent("dev", "replay", *given)
        assert done.exit_code == 2, done.output
        return str(done.stderr.splitlines()[-1])

    assert "config.toml" in refused(tmp_path)
    configs.write_config(config(2), tmp_path)
    assert "with --record" in refused(tmp_path)
    assert "workers 0 to 1" in refused(tmp_path, "--worker", "2", "--until", "9")
    assert "a step such as 120" in refused(tmp_path, "--until", "9 days")
    assert "-o needs --until" in refused(tmp_path, "-o", "then")
    configs.write_config(config(2).running(Script(module="train")), tmp_path)
    assert "what a script does is not recorded" in refused(tmp_path, "--trust", "train")


@pytest.mark.parametrize("odd", ["device=cuda", "checkpoint_every=5", "restarts=1", "ledger=true"])
def test_settings_that_cannot_be_recorded(tmp_path: Path, odd: str) -> None:
    line = "launch", "digits", "--record", "--set", f"runtime.{odd}", "-o", tmp_path / "run"
    done = decent(*line)
    assert done.exit_code == 2
    assert f"runtime.{odd.partition('=')[0]}" in done.stderr
    assert not list(tmp_path.iterdir())


@pytest.mark.long
def test_dense_updates_replay_with_the_costs_that_were_measured(tmp_path: Path) -> None:
    """Without pauses, training could end before its first dense round."""
    slow = tmp_path / "slow"
    slow.touch()

    def hurry_after_a_dense_round(statuses: Statuses) -> None:
        if statuses[0].get("dense_rounds"):
            slow.unlink(missing_ok=True)

    job = Job(tmp_path)
    settings = config(2, steps=150, task__name=SLOW, task__hidden=2000, runtime__record="true")
    job.run(settings, act=hurry_after_a_dense_round)
    configs.write_config(job.config, job.folder / "run")
    result = json.loads((job.folder / "run/workers/0/result.json").read_text())
    assert result["stats"]["dense_rounds"]
    assert same(decent("dev", "replay", job.folder / "run")).startswith("the same to the bit")
