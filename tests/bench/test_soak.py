"""A short soak test: it measures memory, files and exchanges."""

import pytest

from decent.errors import ConfigError
from experiments.tools.bench.soak import bench_soak


@pytest.mark.long
@pytest.mark.real
def test_a_soak_of_six_seconds() -> None:
    notes: list[str] = []
    figures = bench_soak(0.1, params=100_000, codec="bf16", on_sample=notes.append)
    early, end, difference = figures["early"], figures["end"], figures["difference"]
    assert 2.0 < early["at_s"] < end["at_s"]
    assert end["exchanges"] > early["exchanges"] > 0
    assert len(notes) == 1
    for me in range(2):
        for kind in ("training", "communicator"):
            process = end[f"{kind}_{me}"]
            assert process["rss_mb"] > 10
            assert 0 < process["pss_mb"] <= process["rss_mb"]
            assert process["open_files"] > 3
            assert abs(difference[f"{kind}_{me}"]["open_files"]) < 5
        assert end[f"trace_{me}_mb"] > early[f"trace_{me}_mb"] > 0
        assert end[f"ledger_{me}_mb"] > 0
    assert difference["at_s"] == end["at_s"] - early["at_s"]


def test_zero_minutes_are_refused() -> None:
    with pytest.raises(ConfigError, match="a number above 0"):
        bench_soak(0.0)
