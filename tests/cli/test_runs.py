"""`decent launch` and `decent simulate` over a FAKE engine (see conftest): what reaches it, what is
written, what is shown, and the exit code."""

import json
from pathlib import Path

import pytest

from cli.conftest import Engine, decent
from decent import config as configs
from decent.compat import add_format_number
from decent.errors import CommunicatorError, ModelError
from decent.inputs.script import Script
from decent.observe.summary import has_failed


def only_run(here: Path) -> Path:
    [run] = (here / "runs").iterdir()
    return run


@pytest.mark.parametrize("command", [["launch"], ["launch", "digits"], ["simulate", "digits"]])
def test_digits_is_the_main_job(command: list[str], here: Path, engine: Engine) -> None:
    done = decent(*command)
    assert done.exit_code == 0, done.output
    run = only_run(here)
    assert run.name.startswith("digits-20")
    assert engine.out == Path("runs") / run.name
    expected = configs.load("digits", chosen_by_user="digits" in command)
    assert configs.load(run / "config.toml") == expected == engine.config
    assert expected.averaging == ("pairs" if "digits" in command else "all")
    assert json.loads((run / "summary.json").read_text())["merged"]["accuracy"] == 0.952
    assert "merged model (8 of 8 workers)" in done.stdout
    assert f"run folder: runs/{run.name}" in done.stdout
    assert "training: 8 workers, steps 300–370 of 1000" in done.stderr


def test_options_may_stand_anywhere(here: Path, engine: Engine) -> None:
    words = ["-n", "4", "digits", "--set", "steps=50", "-o", "out", "--seed", "7"]
    assert decent("launch", *words, "--set", "task.alpha=0.3").exit_code == 0
    assert (engine.config.workers, engine.config.steps, engine.config.seed) == (4, 50, 7)
    assert engine.config.task.options["alpha"] == 0.3
    assert (here / "out" / "summary.json").is_file()


def test_arguments_after_a_script_belong_to_it(here: Path, engine: Engine) -> None:
    Path("train.py").write_text("")
    its_own = ["--lr", "1", "-n", "9", "--json", "--", "--help", "x.py"]
    done = decent("launch", "-n", "3", "-o", "out", "train.py", *its_own)
    assert done.exit_code == 0, done.output
    assert engine.config.script == Script(file=str(here / "train.py"), arguments=tuple(its_own))
    assert engine.config.workers == 3
    summary = json.loads((here / "out" / "summary.json").read_text())
    assert summary["script"][:2] == [str(here / "train.py"), "--lr"]
    assert "train.py --lr 1" in done.stdout
    assert summary["task"] is None


def test_a_configuration_file(here: Path, engine: Engine) -> None:
    Path("sub").mkdir()
    Path("sub/net.toml").write_text('family = "star"\nworkers = 5\n')
    Path("sub/mine.toml").write_text('[topology]\nname = "net.toml"\nrate = "own"\n')
    assert decent("simulate", "sub/mine.toml").exit_code == 0
    copy = configs.load(only_run(here) / "config.toml")
    assert copy.workers == 5
    assert copy.make_topology().family == "star"


def test_only_json_is_printed_on_stdout(here: Path, engine: Engine) -> None:
    done = decent("launch", "--json", "--compare")
    summary = json.loads(done.stdout)
    assert add_format_number(summary) == json.loads((only_run(here) / "summary.json").read_text())
    assert summary["compare"]["all-reduce"]["merged"]["accuracy"] == 0.962
    assert "run folder:" in done.stderr


def test_compare_is_shown(here: Path, engine: Engine) -> None:
    text = decent("launch", "--compare").stdout
    assert "merged, without exchanges before" in text
    assert "synchronous all-reduce" in text


def test_a_failed_worker_is_reported_with_exit_code_1(here: Path, engine: Engine) -> None:
    engine.dead = (2,)
    done = decent("launch")
    assert done.exit_code == 1
    assert "worker 2 died after 3.1 s: killed by signal 9" in done.stdout
    assert "7 of 8 workers" in done.stdout


def test_two_runs_in_one_second_have_two_folders(
    here: Path, engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("time.strftime", lambda *_: "now")
    assert [decent("launch").exit_code for _ in range(3)] == [0, 0, 0]
    names = sorted(run.name for run in (here / "runs").iterdir())
    assert names == ["digits-now", "digits-now-2", "digits-now-3"]


def test_an_empty_folder_may_be_given(here: Path, engine: Engine) -> None:
    Path("out").mkdir()
    assert decent("launch", "-o", "out").exit_code == 0
    again = decent("launch", "-o", "out")
    assert again.exit_code == 2
    assert engine.calls == 1


def test_interrupted(here: Path, engine: Engine) -> None:
    engine.interrupted = True
    done = decent("launch", "--compare", "-o", "a")
    assert done.exit_code == 130
    assert json.loads(Path("a/summary.json").read_text())["compare"] is None
    engine.raises = KeyboardInterrupt()
    assert decent("launch", "-o", "b").exit_code == 130


def test_refused_input_leaves_no_files(here: Path, engine: Engine) -> None:
    engine.raises, engine.step = ModelError("a model", "another"), None
    done = decent("launch", "-o", "deep/er/out")
    assert done.exit_code == 2
    assert done.stderr.splitlines()[-1] == "decent: error: a model: expected another"
    assert list(here.iterdir()) == []


def test_folders_with_results_are_never_removed(here: Path, engine: Engine) -> None:
    engine.raises = ModelError("the replicas differ", "replicas alike")
    assert decent("launch", "-o", "out").exit_code == 2
    assert Path("out/config.toml").is_file()


def test_an_internal_error_exits_with_1(here: Path, engine: Engine) -> None:
    engine.raises = CommunicatorError("worker 3 fell silent")
    done = decent("launch", "-o", "out")
    assert done.exit_code == 1
    assert done.stderr.splitlines()[-1] == "decent: error: worker 3 fell silent"
    assert Path("out/config.toml").is_file()


@pytest.mark.parametrize(
    ("faulty", "least", "expected"),
    [([], None, False), ([3], None, True), ([3], 3, False), ([3], 4, True), ([1], 3, True)],
)
def test_a_run_succeeds_if_enough_workers_are_merged(
    faulty: list[int], least: int | None, expected: bool
) -> None:
    faults = [{"worker": worker, "what": "died"} for worker in faulty]
    assert has_failed({"merged_among": [0, 1, 2], "faults": faults}, least) is expected
