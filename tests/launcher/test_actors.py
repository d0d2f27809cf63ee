"""A run on a Ray cluster of several nodes, which are all this machine."""

import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import pytest

from launcher.averaging import Probe, check_one_model, until
from launcher.jobs import PATIENCE_S, alive, below

pytestmark = pytest.mark.long

pytest.importorskip("ray")


@contextmanager
def ray_cluster(home: Path) -> Iterator[Any]:
    from ray.cluster_utils import Cluster

    # Without this file, Ray asks the metadata services of clouds where it runs.
    (home / "ray_bootstrap_config.yaml").write_text("provider: {type: local}\n")
    os.environ.update(HOME=str(home), RAY_USAGE_STATS_ENABLED="0")
    soon = {"health_check_period_ms": 500, "health_check_failure_threshold": 2}
    soon["worker_niceness"] = 0  # else whatever else runs here comes first
    made = Cluster(initialize_head=True, head_node_args={"num_cpus": 0, "_system_config": soon})
    try:
        # One is spare. A node aborts if its start takes 15 s, as it may next to busy workers.
        for _ in range(3):
            made.add_node(num_cpus=1)
        yield made
    finally:
        made.shutdown()


def node_of(cluster: Any, pid: int) -> Any:
    """Return the node on which a process runs, or None if it is on none that the cluster lists."""
    for node in cluster.worker_nodes:
        if pid in below(node.all_processes["raylet"][0].process.pid):
            return node
    return None


@pytest.mark.real
@pytest.mark.timeout(600)
def test_a_worker_whose_node_is_lost_continues_on_another(tmp_path: Path) -> None:
    """Ray gets a process of its own: its threads outlast a cluster, and crash later forks."""
    with ProcessPoolExecutor(1, get_context("spawn")) as process:
        process.submit(check_in_a_cluster, tmp_path).result()


def check_in_a_cluster(tmp_path: Path) -> None:
    with ray_cluster(tmp_path) as cluster:
        check_loss_of_a_node(cluster, tmp_path)


def check_loss_of_a_node(cluster: Any, tmp_path: Path) -> None:
    probe = Probe(tmp_path, 2)
    words = ["--engine", "ray", "-n", "2", "--restarts", "1"]
    run = subprocess.Popen(
        [sys.executable, "-m", "decent", "launch", *words, *probe.command],
        cwd=tmp_path,
        env=os.environ | {"RAY_ADDRESS": cluster.address},
    )
    try:
        probe.learn_from_each_other(run)
        before = probe.pids()
        node = node_of(cluster, before[0]) or node_of(cluster, before[1])
        cluster.remove_node(node, allow_graceful=False)
        until(lambda: not all(map(alive, before)), "a worker has ended with its node", run)
        probe.learn_from_each_other(run)
        probe.stop()
        assert run.wait(PATIENCE_S) == 0
    finally:
        run.kill()
    assert sorted(pid in before for pid in probe.pids()) == [False, True]
    folders = [file.parent for file in tmp_path.glob("runs/*/merged.safetensors")]
    assert len(folders) == 2
    check_one_model("all", folders, 2)
