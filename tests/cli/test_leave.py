"""`decent leave` lets a worker go before the end of a run, which keeps what it has learned."""

import json
import subprocess
import sys
import time
from pathlib import Path

import pytest

from cli.conftest import decent

pytestmark = [pytest.mark.real, pytest.mark.long]


def test_a_worker_leaves_and_the_others_are_merged(tmp_path: Path) -> None:
    run = tmp_path / "run"
    task = 'task={name = "decent.dev.chaos.task:PacedTask", step_s = 0.05}'
    words = ["launch", "-n", "3", "--set", task, "--set", "steps=200", "-o", str(run)]
    with subprocess.Popen([sys.executable, "-m", "decent", *words]) as launched:
        while not (run / "status.json").exists():
            assert launched.poll() is None
            time.sleep(0.1)
        assert decent("leave", run).exit_code == 2  # all of them
        assert decent("leave", run, "--place", "3").exit_code == 2
        done = decent("leave", run, "--place", "1")
        assert done.exit_code == 0, done.stderr
        assert launched.poll() is None
        assert launched.wait(60) == 0
    summary = json.loads((run / "summary.json").read_text())
    left = summary["workers"][1]
    assert (left["ended"], left["contribution"]) == ("left", 1.0)
    assert left["steps"] < 200
    assert json.loads((run / "workers/1/result.json").read_text())["left_to"] == [0, 2]
    assert (run / "workers/1/model.safetensors").exists()
    assert summary["merged_among"] == [0, 2]
    assert summary["faults"] == []
    assert summary["how_to_merge"] is None
    assert decent("leave", run).exit_code == 2  # it has ended


def test_finish_ends_a_run_with_a_merged_model(tmp_path: Path) -> None:
    run = tmp_path / "run"
    words = ["launch", "-n", "2", "--set", "steps=10000000", "-o", str(run)]
    with subprocess.Popen([sys.executable, "-m", "decent", *words]) as launched:
        while not (run / "status.json").exists():
            assert launched.poll() is None
            time.sleep(0.1)
        done = decent("finish", run)
        assert launched.wait(60) == 0
    assert f"merged model: {run / 'merged.safetensors'}" in done.stderr
    summary = json.loads((run / "summary.json").read_text())
    assert (summary["merged_among"], summary["faults"]) == ([0, 1], [])
    assert decent("finish", run).exit_code == 2
