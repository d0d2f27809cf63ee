"""Sweeps of tiny runs: what is chosen, what is reused, and how they end."""

import csv
import json
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil
import pytest
from cli.conftest import COMMAND, decent

from decent.sweep.file import read_sweep_file

pytestmark = pytest.mark.real
TASK = '''
import os, pathlib, time
import torch
from decent.learning.task import load
from helper import BEST


class Toy:
    """Its score is highest if `knob` is BEST on the seed 0, but 3 on other seeds."""

    name = "toy"

    def __init__(self, knob=1.0, seed=0):
        self.digits, self.knob, self.run_seed = load("digits", hidden=4), knob, seed
        self.model, self.data = self.digits.model, self.digits.data

    def loss(self, model, batch):
        factor = torch.nan if self.knob == 10 + self.run_seed else 1
        return factor * self.digits.loss(model, batch)

    def evaluate(self, model):
        if self.run_seed == 2 and os.path.exists("crash"):
            os._exit(9)
        if self.run_seed == 2 and os.path.exists("hang"):
            pathlib.Path("hangs").write_text(str(os.getpid()))
            time.sleep(100)
        return {"accuracy": 1 / (1 + abs(self.knob - (3 if self.run_seed else BEST)))}
'''
SWEEP = """
seeds = [1, 2]
[settings]
task = "toy.py:Toy"
workers = 2
steps = 4
simulation.records = 2
[tune]
task.knob = [1.0, 2.0, 3.0, 10.0]
[methods."=D-PSGD"]
method = "dpsgd"
"""


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A sweep's file, which is not in the current folder."""
    home = tmp_path / "study"
    home.mkdir()
    (home / "toy.py").write_text(f"import sys; sys.path.append({str(home)!r})\n{TASK}")
    (home / "helper.py").write_text("BEST = 2\n")
    (home / "toy.toml").write_text(SWEEP)
    monkeypatch.chdir(tmp_path)
    return Path("study/toy.toml")


def edit(file: Path, old: str, new: str) -> None:
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new))


def finished() -> dict[Path, int]:
    return {each: each.stat().st_mtime_ns for each in Path("runs").rglob("finished.json")}


def selections() -> Any:
    return json.loads(Path("runs/toy/sweep.json").read_text())["selections"]


def test_the_tuning_seed_alone_selects_and_runs_are_reused(file: Path) -> None:
    done = decent("sweep", file)
    assert done.exit_code == 0, done.stderr
    [chosen] = selections()
    assert chosen["values"] == {"task.knob": 2.0}  # the reported seeds would prefer 3
    assert [each["score"] for each in chosen["tuning"]] == [0.5, 1.0, 0.5, None]
    assert "50.0 ± 0.0 %" in done.stdout
    assert "edge" not in done.stderr
    with Path("runs/toy/curves.csv").open() as text:
        rows = [*csv.DictReader(text)]
    assert {(row["method"], row["seed"], row["task.knob"]) for row in rows} == {
        ("'=D-PSGD", "1", "2.0"),
        ("'=D-PSGD", "2", "2.0"),
    }
    assert {"merged_accuracy", "final_accuracy"} <= {row["measure"] for row in rows}

    before = finished()
    assert len(before) == 6
    edit(file, "1.0, 2.0, 3.0, 10.0", "2.0, 3.0, 4.0")
    file.write_text(file.read_text() + '[methods.gossip]\naveraging = "gossip"\ntask.knob = 11.0')
    done = decent("sweep", file)
    assert done.exit_code == 0, done.stderr
    assert before.items() < finished().items()
    assert len(finished()) == 9
    assert "the best task.knob, 2.0, is at the edge of the grid" in done.stderr
    assert "gossip, seed 1 has diverged" in done.stderr
    assert "1 (diverged: seed 1)" in done.stdout
    for name in ("trace.jsonl", "ledger.jsonl", "report.html"):
        assert not [*Path("runs").rglob(name)]


@pytest.mark.parametrize(
    ("name", "old", "new", "is_same"),
    [
        ("toy.toml", "=D-PSGD", "renamed", True),
        ("toy.toml", "steps = 4", "steps = 5", False),
        ("toy.py", "hidden=4", "hidden=5", False),
    ],
)
def test_what_identifies_a_run(file: Path, name: str, old: str, new: str, is_same: bool) -> None:
    def folder() -> str:
        return read_sweep_file(file).cells[0].candidates[0].tuning.folder

    before = folder()
    edit(file.with_name(name), old, new)
    assert (folder() == before) == is_same


def test_runs_are_made_again_after_a_change_of_imported_code(file: Path) -> None:
    edit(file.with_name("toy.py"), "from helper import BEST", 'BEST = __import__("helper").BEST')
    for best in (2, 3.0):
        file.with_name("helper.py").write_text(f"BEST = {best}")
        done = decent("sweep", file, "-j", "1")
        assert selections()[0]["values"] == {"task.knob": best}
    assert "made again, because of changes in" in done.stderr


def test_the_grid_of_a_method_leaves_a_case_its_own_keys(file: Path) -> None:
    file.write_text(f"{SWEEP}tune.batch_size = [4, 8]\n[cases.a]\nbatch_size = 2")
    [only] = read_sweep_file(file).cells[0].candidates
    assert only.tuning.plan.config.batch_size == 2


def test_graphs_cases_and_own_grids(file: Path) -> None:
    more = "tune.batch_size = [4, 8]\ntune.steps = [2, 3]\n[cases.a]\n[cases.b]\nworkers = 4"
    file.write_text(f'graphs = ["ring", "star"]\n{SWEEP}{more}')
    cells = read_sweep_file(file).cells
    assert [cell.case for cell in cells] == ["ring, a", "ring, b", "star, a", "star, b"]
    assert len(cells[-1].candidates) == 4
    config = cells[-1].candidates[-1].reported[-1].plan.config
    assert (config.topology.name, config.workers, config.steps, config.seed) == ("star", 4, 3, 2)


def wait_until(condition: Callable[[], object]) -> None:
    end_s = time.perf_counter() + 100
    while not condition():
        assert time.perf_counter() < end_s
        time.sleep(0.05)


def has_ended(pid: int) -> bool:
    try:
        return bool(psutil.Process(pid).status() == psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return True


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_a_sweep_continues_after_a_signal(file: Path, number: int) -> None:
    edit(file, "1.0, 2.0, 3.0, 10.0", "1.0, 2.0")
    file.with_name("hang").touch()
    hangs = file.with_name("hangs")
    process = subprocess.Popen([sys.executable, "-c", COMMAND, "sweep", file, "-j", "1"])
    try:
        wait_until(lambda: hangs.exists() and hangs.read_text())
        assert "still running" in decent("sweep", file).stderr
        process.send_signal(number)
        assert process.wait(30) == (130 if number == signal.SIGINT else -number)
    finally:
        process.kill()
    wait_until(lambda: has_ended(int(hangs.read_text())))
    before = finished()
    assert len(before) == 3
    assert "has not ended" in decent("report", "runs/toy").stderr
    file.with_name("hang").unlink()
    done = decent("sweep", file)
    assert done.exit_code == 0, done.stderr
    assert before.items() < finished().items()
    assert [*selections()[0]["runs"]] == ["1", "2"]


def test_a_crashed_process(file: Path) -> None:
    edit(file, "1.0, 2.0, 3.0, 10.0", "1.0")
    file.with_name("crash").touch()
    done = decent("sweep", file)
    assert done.exit_code == 1
    assert "seed 2: the process of this run has crashed (exit code 9)" in done.stderr


@pytest.mark.long(
    unless=[
        "[1, 2]-[0, 1]-the tuning seed 0 is also reported",
        "[1, 2]-[1, 1]-different seeds",
        "seeds-sedes-seeds?",
        "steps = 4-seed = 4-cannot choose its seeds",
        "steps = 4-steps = -4-steps",
        "[1.0, 2.0, 3.0, 10.0]-0.1-a list of values",
        '[methods."=D-PSGD"]-[methods]-methods.method is not a table',
        '"dpsgd"-"dpsdg"-there is no method \'dpsdg\'',
    ]
)
@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("[1, 2]", "[0, 1]", "the tuning seed 0 is also reported"),
        ("[1, 2]", "[1, 1]", "different seeds"),
        ("seeds", "sedes", "seeds?"),
        ("steps = 4", "seed = 4", "cannot choose its seeds"),
        ("steps = 4", "steps = -4", "steps"),
        ("[1.0, 2.0, 3.0, 10.0]", "0.1", "a list of values"),
        ('[methods."=D-PSGD"]', "[methods]", "methods.method is not a table"),
        ('"=D-PSGD"', "top-0.1", 'in quotes: [methods."top-0.1"]'),
        ('"dpsgd"', '"dpsdg"', "there is no method 'dpsdg'"),
        ("task.knob", "task.knop", "has no option 'knop'"),
        ("10.0]", '"ten"]', "is not of type float"),
    ],
)
def test_bad_input_ends_before_any_run(file: Path, old: str, new: str, words: str) -> None:
    edit(file, old, new)
    done = decent("sweep", file)
    assert done.exit_code == 2
    assert done.stderr.count("decent: error") == 1
    assert words in done.stderr
    assert not Path("runs").exists()


def test_a_folder_with_other_files_is_refused(file: Path) -> None:
    assert "not empty" in decent("sweep", file, "-o", "study").stderr
