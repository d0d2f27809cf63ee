"""Measuring models during a run does not change their training."""

import math
from pathlib import Path
from typing import Any

import pytest
import torch

from decent import config as configs
from decent.simulation import simulate
from decent.simulation.simulated_run import jensen_shannon_divergence


def run(out: Path | None = None, **given: Any) -> dict[str, Any]:
    known = {"method.name": '"ideal"', "workers": 4, "steps": 40, "topology.rate": 0.2} | given
    return simulate(configs.load(None, [f"{key}={value}" for key, value in known.items()]), out)


@pytest.mark.long(unless=['"digits"'])
@pytest.mark.parametrize("task", ['"digits"', '{name = "fashion-mnist", norm = "batch"}'])
def test_recording_does_not_change_the_results(task: str) -> None:
    if "fashion" in task:
        pytest.importorskip("decent.tasks.classification").DEBIAN.is_dir() or pytest.skip("data")
    steps = 16 if "fashion" in task else 40  # later, its rounding errors grow to a percent
    often, seldom = (run(task=task, steps=steps, **{"simulation.records": n}) for n in (5, 1))
    losses = [each["loss"] for each in seldom["results"]]  # batches are summed in another order
    assert [each["loss"] for each in often["results"]] == pytest.approx(losses, rel=1e-4)
    assert often["merged"] == pytest.approx(seldom["merged"], rel=1e-3)


def test_a_curve_has_measures_of_a_merged_model() -> None:
    curve = run(**{"simulation.records": 40})["curve"]
    looked = [point for point in curve if "local_accuracy" in point]
    assert len(looked) == 11
    assert looked[0]["divergence"] == pytest.approx(0, abs=1e-6)  # all begin alike
    assert looked[-1]["divergence"] > 0.01
    assert looked[-1]["merged_accuracy"] > looked[-1]["local_accuracy"]


def test_divergence_of_models_that_never_agree() -> None:
    sure = torch.eye(4)[:, None].expand(4, 3, 4)
    assert jensen_shannon_divergence([*sure]) == pytest.approx(math.log(4))
    assert jensen_shannon_divergence([sure[0], sure[0]]) == pytest.approx(0)
