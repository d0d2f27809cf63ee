"""The measurement of a run's start, with two workers."""

from __future__ import annotations

import pytest

from decent.dev.bench.start import bench_start

pytestmark = [pytest.mark.real, pytest.mark.long]


def test_both_times_are_measured() -> None:
    figures = bench_start(workers=2, rounds=1)
    assert figures["first_step_s"] > 0
    assert figures["import_torch_s"] > 0
    assert figures["ratio"] > 0
