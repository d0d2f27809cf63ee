"""Both processes of the benchmark measure each kind of exchange, and end."""

from __future__ import annotations

import pytest

from decent.dev.bench.exchange import bench_exchange


@pytest.mark.long
@pytest.mark.real
def test_each_kind_of_exchange_is_measured() -> None:
    figures = bench_exchange(20_000, rounds=2, in_codecs=("exact",))
    assert set(figures["wall_s"]) == {"shared", "tcp", "gloo_all_reduce", "gloo_send_receive"}
    assert min(figures["wall_s"].values()) > 0
