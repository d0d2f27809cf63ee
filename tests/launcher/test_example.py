"""The example with a Gossip trains a good model on all its data, and the demo runs."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import decent

SCRIPT = Path(__file__).resolve().parents[2] / "examples" / "train.py"


@pytest.mark.long
@pytest.mark.real
def test_the_plain_loop(tmp_path: Path) -> None:
    result = decent.run(str(SCRIPT), workers=2, out=tmp_path / "run")
    assert result.ok, result.summary["faults"]
    assert result.summary["merged"]["accuracy"] > 0.85
    assert result.summary["data_seen"] == 1


@pytest.mark.long
@pytest.mark.real
@pytest.mark.parametrize(("steps", "code", "rows"), [("6", 0, 2), ("0", 1, 0)])
def test_the_demo_prints_its_results_or_the_error(steps: str, code: int, rows: int) -> None:
    command = [sys.executable, str(SCRIPT.with_name("demo.py")), "--steps", steps]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == code, done.stderr
    assert len(re.findall(r"decent +[\d.]+ s +[\d.]+ s +[\d.]+\n", done.stdout)) == rows
    assert ("num_samples" in done.stderr) == bool(code)


@pytest.mark.long
@pytest.mark.real
def test_the_demo_gives_no_ratio_on_busy_cores() -> None:
    on_one_core = ["taskset", "-c", str(min(os.sched_getaffinity(0))), sys.executable]
    with subprocess.Popen([*on_one_core, "-c", "while True: pass"]) as other:
        try:
            command = [*on_one_core, str(SCRIPT.with_name("demo.py")), "--steps", "3"]
            output = subprocess.check_output(command, text=True)
        finally:
            other.kill()
    assert "Other programs took" in output
    assert "Two machines took" not in output
