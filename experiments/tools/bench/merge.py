"""Benchmark the final merge over slow simulated links, compared with the theoretical minimum.

    bytes   2·(n − 1) models over all links: the sums go up the edges of a tree, and the mean comes
            down
    time    what one link needs for the model, and a round trip for each level of the tree

The workers are those of a run, in virtual time. They do not train, and models are not compressed.
"""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from decent.dynamics import PlainGossip
from decent.errors import ConfigError
from decent.runtime.shared.network_model import Network
from decent.schedule import Never
from decent.simulation.cluster import Cluster, Pace
from decent.topology import Link, Topology, family
from decent.worker import Limits, RunSettings, Worker
from decent.worker.means.trees import spanning_tree

Figures = dict[str, Any]
CHUNK = 32_768
"""values in a chunk of 128 KiB, as between machines"""


def bench_merge(
    workers: int,
    megabytes: Sequence[float],
    mbps: Sequence[float],
    round_trip_ms: float,
    note: Callable[[str], object] = lambda line: None,
) -> Figures:
    """Return the time and traffic of a merge on a ring, for each model size and bandwidth."""
    if workers < 2:
        raise ConfigError(f"--workers {workers}", "2 or more")
    if min([*megabytes, *mbps]) <= 0:
        raise ConfigError("--mb and --mbps have to be above 0")
    if round_trip_ms < 0:
        raise ConfigError(f"--round-trip-ms {round_trip_ms}", "0 or more")
    topology = family("ring" if workers > 2 else "line", workers)
    figures = {}
    for size in megabytes:
        for rate in mbps:
            note(f"{workers} workers, {size:g} MB, {rate:g} Mbit/s")
            link = Link(round_trip_ms / 2000, rate * 1e6)
            name = f"{size:g}_MB_at_{rate:g}_Mbit/s"
            figures[name] = _measure_merge(topology, round(size * 250_000), link)
    return figures


def _measure_merge(topology: Topology, values: int, link: Link) -> Figures:
    """Simulate merging models of `values` parameters; return the time and the traffic."""
    settings = RunSettings(steps=1, limits=Limits(chunk=CHUNK))
    workers = [
        Worker(me, topology, PlainGossip(), Never(), np.zeros((1, values), np.float32), settings)
        for me in range(topology.n)
    ]
    cluster = Cluster(workers, Network(topology, link), learner=lambda worker: None)
    cluster.run(until=_all_merged)
    seconds = cluster.now_s - Pace().step_s
    assert link.bandwidth_bps is not None
    least_s = 32 * values / link.bandwidth_bps + 2 * link.latency_s * _tree_depth(topology)
    sent = sum(worker.context.stats.bytes_sent for worker in workers)
    least_sent = 8 * values * (topology.n - 1)
    return {
        "seconds": seconds,
        "time_over_minimum": seconds / least_s,
        "bytes_over_minimum": sent / least_sent,
    }


def _all_merged(cluster: Cluster) -> bool:
    """Return whether all workers have the merged model."""
    results = [merge.result for merge in cluster.merges.values()]
    return len(results) == len(cluster.workers) and all(result is not None for result in results)


def _tree_depth(topology: Topology) -> int:
    """Return the number of levels below the root of the tree for merging."""
    depth = dict.fromkeys(range(topology.n), 0)
    for worker, parent in spanning_tree(topology, frozenset()).items():
        if parent is not None:
            depth[worker] = depth[parent] + 1
    return max(depth.values())
