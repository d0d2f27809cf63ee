"""A run with a task and a schedule that are in files of the user."""

from pathlib import Path

import pytest

from launcher.jobs import Job, config

pytestmark = pytest.mark.real

SCHEDULE = """
from dataclasses import dataclass

@dataclass
class Rare:
    every: float = 10.0

    def contacts(self, view):
        time = self.every
        while True:
            yield time, view.draw_peer()
            time += self.every
"""

TASK = """
import time
import torch

class Fit:
    '''Fit a constant; each worker has its own.'''

    name = "fit"

    def __init__(self, step_s: float = 0.0):
        self.step_s = step_s

    def model(self):
        return torch.nn.Linear(1, 1)

    def data(self, worker, workers):
        return [(torch.ones(1), torch.full((1,), float(worker)))] * 8

    def loss(self, model, batch):
        x, y = batch
        time.sleep(self.step_s)
        return (model(x) - y).square().mean()

    def evaluate(self, model):
        return {"constant": float(model(torch.ones(1, 1)))}
"""


@pytest.fixture
def task(tmp_path: Path) -> str:
    """A user's own, as it is named in a configuration."""
    file = tmp_path / "my_task.py"
    file.write_text(TASK)
    return f"{file}:Fit"


def test_plain_gossip_over_unix_sockets(job: Job, task: str) -> None:
    Path(task.partition(":")[0]).with_name("mine.py").write_text(SCHEDULE)
    schedule = f"{job.folder / 'mine.py'}:Rare"
    settings = config(
        3, steps=40, dynamics="gossip", runtime__transport="ipc", task__name=task,
        task__step_s=0.01, schedule__name=schedule, schedule__every=5.0,
    )  # fmt: skip
    outcome = job.run(settings)
    assert outcome["faults"] == []
    assert outcome["merged_among"] == [0, 1, 2]
    assert "constant" in outcome["merged"]
    stats = [each["stats"] for each in outcome["results"]]
    for each in stats:  # the schedule has eight contacts, the last one at the very end
        assert each["started"] <= 8
        assert each["started"] + sum(each["skipped"].values()) >= 7
    assert sum(each["completed"] for each in stats) > 0
