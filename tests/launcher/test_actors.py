"""A run on a Ray cluster of several nodes, which are all this machine."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from launcher.averaging import Probe, both_ways, check_one_model, options_for, until
from launcher.jobs import PATIENCE_S, alive

pytest.importorskip("ray")


@pytest.fixture
def cluster() -> Iterator[Any]:
    from ray.cluster_utils import Cluster

    soon = {"health_check_period_ms": 500, "health_check_failure_threshold": 2}
    soon["worker_niceness"] = 0  # else whatever else runs here comes first
    made = Cluster(initialize_head=True, head_node_args={"num_cpus": 0, "_system_config": soon})
    yield made
    made.shutdown()


@pytest.mark.slow
@both_ways
def test_a_worker_whose_node_is_lost_continues_on_another(
    cluster: Any, tmp_path: Path, averaging: str
) -> None:
    nodes = [cluster.add_node(num_cpus=1) for _ in range(2)]
    probe = Probe(tmp_path, 2)
    words = ["--engine", "ray", "-n", "2", "--restarts", "1", *options_for(averaging)]
    run = subprocess.Popen(
        [sys.executable, "-m", "decent", "launch", *words, *probe.command],
        cwd=tmp_path,
        env=os.environ | {"RAY_ADDRESS": cluster.address},
    )
    try:
        probe.learn_from_each_other(run)
        before = probe.pids()
        cluster.remove_node(nodes[0], allow_graceful=False)
        until(lambda: not all(map(alive, before)), "a worker has ended with its node", run)
        cluster.add_node(num_cpus=1)
        probe.learn_from_each_other(run)
        probe.stop()
        assert run.wait(PATIENCE_S) == 0
    finally:
        run.kill()
    assert sorted(pid in before for pid in probe.pids()) == [False, True]
    folders = [file.parent for file in tmp_path.glob("runs/*/merged.safetensors")]
    assert len(folders) == 2
    check_one_model(averaging, folders, 2)
