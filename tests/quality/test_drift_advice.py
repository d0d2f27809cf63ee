"""A run suggests `schedule.correct_drift` where it helps. Networks train in virtual time."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from decent.dev.reproduce.experiment import find_experiment
from decent.model.devices import torch_threads
from decent.worker import Worker
from decent.worker.continuous.drift import describe_drift

MODULES = find_experiment("quality").function("measure").__globals__
TRAININGS = MODULES["loss_together"].__globals__
SPEEDS = 1.0, 0.97, 0.94, 0.91, 0.88
"""As in a real run, the workers' rounds end at different times."""
CELL = MODULES["Cell"]("images", lr=0.04, steps=200, workers=5, bits=4, speeds=SPEEDS)

pytestmark = pytest.mark.timeout(900)


def train(**fields: Any) -> tuple[float, list[bool]]:
    """Return the held-out loss, and whether each worker suggests the key."""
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
