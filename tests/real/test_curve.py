"""Real processes that train a task write its curve, at no cost in the summary."""

import json
from pathlib import Path
from typing import Any

import pytest

import decent
from decent.files import journal

pytestmark = pytest.mark.real

DIES = """
import os
import decent
from decent.tasks.classification import Digits

class Dies(Digits):
    tests = 0

    def evaluate(self, model):
        self.tests += 1
        if self.tests == 3 and decent.world().me == 2:  # at its second point
            os._exit(1)
        return super().evaluate(model)
"""


def read(folder: Path) -> tuple[Any, list[Any]]:
    summary = json.loads((folder / "summary.json").read_text())
    return summary, [*journal.read(folder / "curve.jsonl", "curve")]


def test_the_curve_ends_at_the_merged_model_and_sends_no_counted_byte(tmp_path: Path) -> None:
    settings = {"steps": 20, "schedule": "never", "work.shared": False}
    for records in (0, 4):
        folder = tmp_path / str(records)
        decent.run("digits", folder, workers=2, settings=settings | {"runtime.records": records})
    without, none = read(tmp_path / "0")
    summary, curve = read(tmp_path / "4")
    assert not none
    assert summary["merged"] == without["merged"]
    for worker, other in zip(summary["workers"], without["workers"], strict=True):
        assert worker["bytes"] == other["bytes"]
    assert [point["time"] for point in curve] == [0, 5, 10, 15, 20]
    assert all("real_seconds" in point and "virtual_seconds" not in point for point in curve)
    assert curve[-1]["merged_loss"] == pytest.approx(summary["merged"]["loss"], rel=1e-4)
    assert curve[-1]["local_loss"] == pytest.approx(summary["local_mean"]["loss"], rel=1e-4)


def test_the_others_complete_the_curve_if_a_worker_dies_over_it(tmp_path: Path) -> None:
    (tmp_path / "dies.py").write_text(DIES)
    settings = {"task": f"{tmp_path / 'dies.py'}:Dies", "steps": 20, "runtime.records": 4}
    decent.run("digits", tmp_path / "run", workers=3, settings=settings)
    summary, curve = read(tmp_path / "run")
    assert [fault["worker"] for fault in summary["faults"]] == [2]
    assert summary["merged_among"] == [0, 1, 2]
    assert len(curve) == 5
