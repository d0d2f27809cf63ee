"""A merge needs little more than the minimum that its links allow. Times are virtual."""

import pytest

from decent.errors import ConfigError
from experiments.tools.bench.merge import bench_merge


@pytest.mark.parametrize(
    ("workers", "mb", "mbps", "most"),
    [(2, 2.0, 2.0, 1.2), (2, 4.0, 5.0, 1.2), (2, 20.0, 100.0, 1.3), (8, 10.0, 100.0, 2.0)],
)
def test_the_merge_is_close_to_the_minimum(
    workers: int, mb: float, mbps: float, most: float
) -> None:
    (figures,) = bench_merge(workers, [mb], [mbps], 80.0).values()
    assert 1.0 <= figures["bytes_over_minimum"] < 1.05
    assert 1.0 <= figures["time_over_minimum"] < most


def test_one_worker_is_refused() -> None:
    with pytest.raises(ConfigError, match="2 or more"):
        bench_merge(1, [4.0], [100.0], 80.0)
