"""The commands `decent experts train`, `router` and `evaluate`: output and exit codes."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from decent.cli import main

SMALL = ["expert.steps=20", "router.steps=20", "partition.experts=2", "partition.fine=4"]
SMALL += ["common.steps=30"]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    out = tmp_path / "ensemble"
    settings = [part for each in SMALL for part in ("--set", each)]
    assert run("partition", "digits", "-o", str(out), *settings)[0] == 0
    return out


def run(*arguments: str) -> tuple[int, str]:
    done = CliRunner().invoke(main, ["experts", *arguments], catch_exceptions=False)
    print(done.stderr)
    return done.exit_code, done.stdout


@pytest.mark.real
def test_an_ensemble_is_trained_evaluated_and_shown(folder: Path) -> None:
    assert run("train", str(folder))[0] == 0
    code, text = run("router", str(folder), "--json")
    assert code == 0
    assert json.loads(text)["held_out"]
    assert run("train", str(folder), "--dense", "--steps", "5", "--batch-size", "8")[0] == 0
    code, text = run(
        "evaluate", str(folder), "--strategy", "full", "-n", "50", "--json", "--bits", "3"
    )
    report = json.loads(text)
    assert (report["samples"], report["against"]) == (50, "dense")
    assert all(0 < row["bits"]["mean"] < 4 for row in report["rows"])
    assert report["frechet"]["drawn"] == 500
    assert all(row["frechet"] > report["frechet"]["floor"] for row in report["rows"])
    code, text = run("evaluate", str(folder), "--strategy", "ancestral", "--drawn", "40", "--json")
    assert code == 0
    row = json.loads(text)["rows"][-1]
    assert (row["name"], row["mean"], row["active"]) == ("ancestral", None, 1)
    assert row["frechet"] > 0
    code, text = run("evaluate", str(folder), "-n", "1", "--drawn", "0", "--json")
    assert code == 0
    assert json.loads(text, parse_constant=pytest.fail)["samples"] == 1
    modules = {
        each["name"]: each for each in json.loads(run("show", str(folder), "--json")[1])["modules"]
    }
    assert modules["dense"]["steps"] == 5
    assert modules["expert_1"]["multiply_adds"] > 0


def test_bad_input_exits_with_2(folder: Path, tmp_path: Path) -> None:
    assert run("train", str(folder), "--expert", "2")[0] == 2
    assert run("train", str(folder), "--dense", "--expert", "0")[0] == 2
    assert run("train", str(tmp_path / "nowhere"))[0] == 2
    assert run("evaluate", str(folder))[0] == 2


@pytest.mark.long
@pytest.mark.real
def test_an_interrupted_training_keeps_its_checkpoint(folder: Path) -> None:
    path = folder / "settings.toml"
    path.write_text(path.read_text().replace("steps = 20", "steps = 200_000", 1))
    command = [sys.executable, "-c", "from decent.cli import main; main()", "experts", "train"]
    process = subprocess.Popen(
        [*command, str(folder), "--expert", "0"], stderr=subprocess.PIPE, text=True
    )
    assert any("of 200000" in line for line in process.stderr)  # it trains
    os.kill(process.pid, signal.SIGINT)
    assert process.wait(60) == 130
    assert [*folder.glob("training/expert_0/workers/0/checkpoints/*.training.pt")]
