"""The figures of docs/measurements.md: pytest -s tests/devices/measure_copies.py"""

from pathlib import Path

import pytest

from .conftest import with_identical_gradients

pytestmark = [pytest.mark.real, pytest.mark.timeout(600)]


@pytest.mark.parametrize("device", ["strict", "cpu"])
@pytest.mark.parametrize(("values", "shrink"), [(4_000_000, 1), (40_000_000, 1), (500_000_000, 32)])
def test_copies(strict: Path, tmp_path: Path, device: str, values: int, shrink: int) -> None:
    step_s = 2.0 if values // shrink > 20e6 else 0.7  # the stand-in computes on the same two cores
    for found in with_identical_gradients(strict, tmp_path, device, values, 32, step_s, shrink):
        figures = ", ".join(f"{name} {value:.2f}" for name, value in found.items())
        print(f"{values:,} values on {device}, steps of {step_s} s: {figures}")
