"""`decent top` shows a run that another process has started, until its end."""

import json
import subprocess
import sys
import time
from pathlib import Path

import pytest

from cli.conftest import decent

pytestmark = [pytest.mark.real, pytest.mark.long]


def test_top_follows_a_run_of_another_process(tmp_path: Path) -> None:
    run = tmp_path / "run"
    task = 'task={name = "decent.dev.chaos.task:PacedTask", step_s = 0.05}'
    words = ["launch", "-n", "2", "--set", task, "--set", "steps=100", "-o", str(run)]
    with subprocess.Popen(
        [sys.executable, "-m", "decent", *words],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    ) as launched:
        while not (run / "status.json").exists():
            assert launched.poll() is None
            time.sleep(0.1)
        done = decent("top", str(run))
        assert done.exit_code == 0, done.stderr
        assert launched.wait() == 0
    assert "training: 2 workers" in done.stderr
    assert "merged model (2 of 2 workers)" in done.stdout
    assert not (run / "status.json").exists()
    summary = json.loads((run / "summary.json").read_text())
    (run / "summary.json").write_text(json.dumps(summary | {"interrupted": True}))
    assert decent("top", str(run)).exit_code == 1
    (run / "summary.json").unlink()
    lost = decent("top", str(run))
    assert lost.exit_code == 1
    assert "--resume" in lost.stderr
