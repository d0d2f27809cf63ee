"""The benchmark of merging files."""

from __future__ import annotations

import pytest

from decent.dev.bench.files import bench_files
from decent.errors import ConfigError


def test_merging_is_measured() -> None:
    notes: list[str] = []
    found = bench_files(3, 1, "median", 1, notes.append)
    assert found["merging_s"] > 0
    assert found["memory_MB"] < 100
    assert notes[-1] == "round 1 of 1"
    with pytest.raises(ConfigError, match="--models 1"):
        bench_files(1, 1, "mean", 1, notes.append)
