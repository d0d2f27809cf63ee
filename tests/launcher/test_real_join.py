"""Another person joins a run whose task, modules and topology are files of a project."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from decent import topology
from decent.files.run_folder import RunFolder
from decent.files.writing import read_json
from decent.launcher.rendezvous import RendezvousAddress
from launcher.averaging import check_one_model, options_for, until
from launcher.jobs import PATIENCE_S
from launcher.test_project import write

pytestmark = [pytest.mark.real, pytest.mark.long]

NET = """
import torch
from .sizes import inputs

def net():
    return torch.nn.Linear(inputs, 1)
"""
TASK = """
import time, torch
from pathlib import Path
from model.net import net

class Squares:
    name = "squares"

    def model(self):
        return net()

    def data(self, worker, workers):
        return torch.utils.data.TensorDataset(torch.randn(100, 8))

    def loss(self, model, batch):
        if not Path("../enough").exists():
            time.sleep(0.2)
        return model(batch[0]).square().mean()

    def evaluate(self, model):
        return {}
"""
PROJECT = {
    "model/__init__.py": "",
    "model/sizes.py": "inputs = 8",
    "model/net.py": NET,
    "tasks/squares.py": TASK,
}
OF_TASK = "--set", "task=tasks/squares.py:Squares", "--set", "topology.name=two.toml"
Start = Callable[..., subprocess.Popen[bytes]]


@pytest.fixture
def start() -> Iterator[Start]:
    """Return a function that starts decent in a folder. What still runs at the end is killed."""
    started: list[subprocess.Popen[bytes]] = []
    environment = {**os.environ, "DECENT_TOKEN": "secret", "OMP_NUM_THREADS": "1"}

    def start(folder: Path, *words: str) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-P", "-m", "decent", *words]
        started.append(subprocess.Popen(command, cwd=folder, env=environment))
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.wait()


def wait_until(process: subprocess.Popen[bytes], folder: Path, key: str) -> None:
    """Wait until the status of a run's worker has this key, and not 0."""
    file = RunFolder(folder / "run").status

    def has_key() -> bool:
        return file.exists() and any(each.get(key) for each in read_json(file)["workers"])

    until(has_key, key, process)


def test_a_friend_joins_a_project(tmp_path: Path, place: RendezvousAddress, start: Start) -> None:
    """The friend is not told how to average: that comes with the invitation."""
    home, friend = tmp_path / "home", tmp_path / "friend"
    write(home, PROJECT)
    friend.mkdir()
    topology.save(topology.family("complete", 2), home / "two.toml")
    enough = tmp_path / "enough"
    what = [*OF_TASK, "--set", "steps=1000"]
    common = "-o", "run", "--set", "runtime.start_s=150"
    meet = "--rendezvous", f"{place.host}:{place.port}"
    first = start(home, "launch", "--invite", "1", *meet, *common, *options_for("pairs"), *what)
    wait_until(first, home, "step")
    code = RunFolder(home / "run").invitation.read_text().strip()
    second = start(friend, "join", code, "--yes", *common)
    wait_until(second, friend, "exchanges")
    enough.touch()
    assert [first.wait(PATIENCE_S), second.wait(PATIENCE_S)] == [0, 0]
    check_one_model("pairs", [home / "run", friend / "run"], 2)
    assert {path.name for path in friend.iterdir()} == {"run", "runs"}
