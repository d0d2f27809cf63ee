"""The measurement of a worker's memory."""

import pytest

from experiments.tools.bench.memory import bench_memory

pytestmark = [pytest.mark.real, pytest.mark.long]


def test_the_processes_that_train_are_counted() -> None:
    figures = bench_memory(params=100, steps=2)
    assert figures["decent"]["training_mb"] > figures["alone"]["training_mb"] / 2 > 0
