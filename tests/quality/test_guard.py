"""The default reaches its expected losses, computed afresh, and planted faults spoil them."""

from collections.abc import Callable
from typing import Any

import pytest

from decent.learning.scaled_rates import ScaledRates
from decent.model.devices import torch_threads
from decent.worker.continuous import drift, scaling, shares
from decent.worker.continuous.budget import SendBudget
from decent.worker.lockstep import Lockstep
from experiments.tools.reproduce.experiment import CheckResult, check_figures, find_experiment

GUARD = find_experiment("quality")
CELLS = GUARD.settings(fast=False)["cells"]


def check(cell: str) -> CheckResult:
    with torch_threads(1):
        figures = GUARD.function("measure")({"cells": {cell: CELLS[cell]}}, lambda *_: None)
    expected = [each for each in GUARD.checks() if each.figure == f"ratio.{cell}"]
    [result] = check_figures(expected, figures, fast=False)
    assert result.value is not None
    return result


def halved_weight(members: list[shares.WeightedWorker]) -> shares.UpdateWeight:
    weight = shares.update_weight_of(members)
    return weight._replace(factor=weight.factor / 2)


def tenth_of(function: Callable[..., float]) -> Callable[..., float]:
    return lambda *arguments: function(*arguments) / 10


FAULTS: dict[str, tuple[str, object, str, Any]] = {
    "updates are halved": ("images, divided and late", scaling, "update_weight_of", halved_weight),
    "the rate is not raised": ("12 workers", ScaledRates, "set_factor", lambda *_: None),
    "too few values are sent": (
        "images, slow link",
        SendBudget,
        "broadcast_density",
        tenth_of(SendBudget.broadcast_density),
    ),
    "sites do not wait": ("slow private partner", Lockstep, "on_step", lambda *_: None),
    "nothing looks ahead": ("two classes each, corrected", drift, "LOOK_AHEAD", 0.0),
}
"""a cell that finds each fault, and what the fault replaces"""


@pytest.mark.timeout(900)
@pytest.mark.parametrize("cell", CELLS)
@pytest.mark.long(unless=["images, divided and late", "mild skew"])
def test_a_cell_reaches_its_loss(cell: str) -> None:
    assert check(cell).ok


@pytest.mark.timeout(900)
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.long
def test_a_planted_fault_is_found(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    cell, *replacement = FAULTS[fault]
    monkeypatch.setattr(*replacement)
    assert not check(cell).ok
