"""A run suggests `schedule.correct_drift` where it helps."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from real.conftest import project  # noqa: F401
from real.runs import Project

from decent.model.devices import torch_threads
from decent.worker import Worker
from decent.worker.continuous.drift import describe_drift
from experiments.tools.reproduce.experiment import find_experiment

# ruff: noqa: F811
MODULES = find_experiment("quality").function("measure").__globals__
TRAININGS = MODULES["loss_together"].__globals__
SPEEDS = 1.0, 0.97, 0.94, 0.91, 0.88
"""As in a real run, the workers' rounds end at different times."""
CELL = MODULES["Cell"]("images", lr=0.04, steps=200, workers=5, bits=4, speeds=SPEEDS)

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


def train(**fields: Any) -> tuple[float, list[bool]]:
    """Train in virtual time. Return the held-out loss, and whether each worker suggests the key."""
    workers: list[Worker] = []
    make = TRAININGS["virtual_workers"]._workers

    def make_and_keep(*arguments: Any) -> list[Worker]:
        workers.extend(make(*arguments))
        return workers

    with pytest.MonkeyPatch.context() as patch, torch_threads(1):
        patch.setattr(TRAININGS["virtual_workers"], "_workers", make_and_keep)
        loss = MODULES["loss_together"](replace(CELL, **fields), 0)
    advice = [describe_drift(worker.context.stats.as_dict()) for worker in workers]
    return loss, [each.endswith("schedule.correct_drift=true") for each in advice]


def test_with_two_classes_each_the_key_is_suggested_and_helps() -> None:
    loss, suggests = train(data="other classes")
    assert all(suggests)
    corrected, suggests = train(data="other classes", settings=("schedule.correct_drift=true",))
    assert not any(suggests)
    assert corrected < 0.95 * loss


def test_with_mild_skew_it_is_not_suggested() -> None:
    loss, suggests = train(data="Dirichlet")
    assert np.isfinite(loss)
    assert not any(suggests)


def test_with_private_data_of_one_kind_it_is_not_suggested() -> None:
    loss, suggests = train(settings=("work.data=private",))
    assert np.isfinite(loss)
    assert not any(suggests)


TWO_CLASSES = """
import time, torch, decent
from torch import nn
from decent.tasks.classification import FashionMNIST
images, labels = FashionMNIST().test
rows = torch.nonzero(labels % 5 == decent.world().me)[:, 0]
hidden = nn.Linear(196, 96), nn.ReLU(), nn.Linear(96, 64), nn.ReLU()
model = nn.Sequential(nn.Flatten(), *hidden, nn.Linear(64, 10))
optimizer = torch.optim.SGD(model.parameters(), 0.04, momentum=0.9)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 300)
with decent.Gossip(model, optimizer, steps=300) as gossip:
    for _ in range(300):
        batch = rows[torch.randint(len(rows), (32,))]
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(images[batch]), labels[batch]).backward()
        optimizer.step()
        scheduler.step()
        gossip.step()
        time.sleep(0.04)  # the correction needs steps that take longer than a round
"""


@pytest.mark.real
def test_real_workers_with_two_classes_each_suggest_it(project: Project) -> None:
    """Their updates cancel less well than in virtual time."""
    run = project.launch(TWO_CLASSES, 5, "work.data=private")
    assert any("--set schedule.correct_drift=true" in run.log(me) for me in range(5))
