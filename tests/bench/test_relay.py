"""The measurement of the relay, with little data."""

from __future__ import annotations

import pytest

from decent.dev.bench.relay import bench_relay

pytestmark = [pytest.mark.real, pytest.mark.long]


def test_all_ways_are_measured() -> None:
    figures = bench_relay(mb=3, rounds=1)
    assert set(figures["MB_per_s"]) == {"direct", "relay", "loop"}
    assert min(figures["MB_per_s"].values()) > 0
    assert figures["relay/direct"] > 0
