"""The comparison of a script alone and under decent."""

from __future__ import annotations

import pytest

from decent.dev.bench.overhead import bench_overhead

pytestmark = [pytest.mark.real, pytest.mark.long]


def test_the_parts_add_up_to_the_whole_command() -> None:
    figures = bench_overhead(params=100, batch_size=4, steps=2, rounds=1)
    for each in (figures["alone"], figures["decent"]):
        steps_s = 2 * each["mean_step_ms"] / 1000
        assert each["start_s"] + steps_s + each["end_s"] == pytest.approx(each["command_s"])
