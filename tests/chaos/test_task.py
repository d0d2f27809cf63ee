"""A worker announces each of its steps, and does the damage that the injector answers."""

import os
import threading
from pathlib import Path

import numpy as np
import pytest

from decent.dev.chaos.steps import StepCorruption, StepListener, StepNotice, announce_step
from decent.dev.chaos.task import PacedTask
from decent.learning import Trainer
from decent.model.vector import to_vector
from decent.runtime import world


def updates(run: Path, damage: StepCorruption) -> tuple[list[np.ndarray], list[StepNotice]]:
    """Return the updates of two steps, the second with `damage`, and their announcements."""
    heard: list[StepNotice] = []
    listener = StepListener(run)

    def on_step(step: StepNotice) -> StepCorruption:
        heard.append(step)
        return damage if step.number == 2 else StepCorruption()

    trainer = Trainer(PacedTask(step_s=0.0, hidden=4), 1, 2, 0, 8)
    made = []
    for _ in range(2):
        thread = threading.Thread(target=listener.answer, args=(on_step, 60.0))
        thread.start()
        before = to_vector(trainer.model).copy()
        trainer.step()
        made.append(to_vector(trainer.model) - before)
        thread.join()
    listener.close()
    assert trainer.optimizer.param_groups[0]["lr"] == 0.1
    return made, heard


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(world, "here", lambda: world.World(folder=tmp_path))
    return tmp_path


def test_only_the_damaged_update_is_magnified(run: Path) -> None:
    normal, heard = updates(run, StepCorruption())
    magnified, _ = updates(run, StepCorruption(factor=100.0))
    assert heard == [StepNotice(1, 1, os.getpid()), StepNotice(1, 2, os.getpid())]
    np.testing.assert_array_equal(magnified[0], normal[0])
    np.testing.assert_allclose(magnified[1], 100 * normal[1], atol=1e-4)


@pytest.mark.parametrize(("values", "nans", "infinities"), [("one nan", 1, 0), ("all inf", 0, 310)])
def test_values_are_overwritten(run: Path, values: str, nans: int, infinities: int) -> None:
    (_, update), _ = updates(run, StepCorruption(values=values))
    assert (np.isnan(update).sum(), np.isinf(update).sum()) == (nans, infinities)


def test_without_an_injector_there_is_no_damage(tmp_path: Path) -> None:
    assert announce_step(tmp_path, 0, 1) == StepCorruption()
