"""Sites correct drift by themselves where that helps, and only there."""

from typing import Any

import pytest

from decent.model.devices import torch_threads
from experiments.tools.reproduce.experiment import find_experiment

MODULES = find_experiment("quality").function("measure").__globals__

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


def losses(**fields: Any) -> list[float]:
    """Return the held-out loss with nothing set, and that with the correction forbidden."""
    choices = (), ("schedule.correct_drift=false",)
    cells = [MODULES["Cell"]("images", steps=200, settings=each, **fields) for each in choices]
    with torch_threads(1):
        return [MODULES["loss_together"](cell, 0) for cell in cells]


def test_two_classes_each_are_corrected() -> None:
    default, uncorrected = losses(data="other classes", lr=0.04, workers=5, bits=4)
    assert default < 0.95 * uncorrected


def test_mild_skew_is_left_alone() -> None:
    default, uncorrected = losses(data="Dirichlet", lr=0.08, workers=4, bits=2)
    assert default == uncorrected
