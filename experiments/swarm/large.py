"""The list of members in a large run, in virtual time, with the time-outs of a real one."""

import sys
from collections import Counter
from typing import Any

import msgspec
import networkx as nx
import numpy as np

from decent import config as configs
from decent import testing
from decent.schedule import stream
from decent.testing import Cluster, Network, Pace, StepClock
from decent.topology import Link
from decent.transport import configured
from decent.worker import Packet
from decent.worker.codes import codecs
from decent.worker.wire import frames

STEP_S = 10.0
CALM_S = 12.0
"""the time before the deaths"""
WATCHED = 20
"""workers whose messages are encoded to count their bytes"""


class CountingLinks(Network):
    """Counts all that the first workers send, except for payloads."""

    headers: Counter[int]

    def arrivals(self, packet: Packet, now_s: float) -> list[float]:
        if packet.message.src < WATCHED:
            self.headers[packet.message.src] += len(frames.encode(packet, 16 * "0")[0])
        return super().arrivals(packet, now_s)

    def take_mean(self, alive: list[int]) -> float:
        headers = self.headers
        self.headers = Counter()
        return float(np.mean([headers[me] for me in alive if me < WATCHED]))


def lose_many(n: int, share: float = 0.3) -> dict[str, Any]:
    """Kill a `share` of `n` workers at once, and return a row of the table."""
    config = configs.load(None, [f"workers={n}", "averaging=gossip"])
    topology = config.make_topology()
    links = CountingLinks(topology, Link(0.04))
    links.headers = Counter()
    limits = configured.limits(config, 8, 8, remote=True)
    cluster = testing.cluster(
        topology,
        config.make_dynamics(),
        "poisson",
        initial=np.ones((n, 8)),
        steps=1000,
        network=links,
        limits=limits,
        clock=StepClock,
        codec=codecs.get("sign"),
        heals=True,
        learner=lambda worker: None,
        paces=[Pace(STEP_S, 0.1)],
        shares_progress=True,
        encodes_heartbeats=False,
    )
    calm = links.take_mean(cluster.run(CALM_S).alive) / CALM_S
    for me in stream(0, "victims").choice(n, round(share * n), replace=False).tolist():
        cluster.kill(me)
    groups = nx.number_connected_components(_graph(cluster))
    while not _has_healed(cluster) and cluster.now_s < CALM_S + 4 * limits.dead_s:
        cluster.run(cluster.now_s + 0.5)
    healing_s = cluster.now_s - CALM_S
    graph = _graph(cluster)
    entries = cluster.workers[cluster.alive[0]].peers.members.entries
    return {
        "workers": n,
        "groups after the deaths": groups,
        "healed after, dead_s": healing_s / limits.dead_s,
        "mean degree then": 2 * len(graph.edges) / len(graph),
        "control, kB/s": calm / 1e3,
        "while healing, kB/s": links.take_mean(cluster.alive) / healing_s / 1e3,
        "full list, kB": n * _bytes_of(entries[cluster.alive[0]]) / 1e3,
    }


def _graph(cluster: Cluster) -> nx.Graph:
    edges = {me: cluster.workers[me].method.events.edges() for me in cluster.alive}
    graph = nx.empty_graph(edges)
    graph.add_edges_from((i, j) for i in edges for j in edges[i] if i in edges.get(j, ()))
    return graph


def _has_healed(cluster: Cluster) -> bool:
    """Return whether gossip connects all survivors, and none has an edge to a dead worker."""
    edges = {peer for me in cluster.alive for peer in cluster.workers[me].method.events.edges()}
    return edges.isdisjoint(cluster.down) and nx.is_connected(_graph(cluster))


def _bytes_of(value: Any) -> int:
    """Return the memory of a record and of all its fields."""
    parts = msgspec.structs.astuple(value) if isinstance(value, msgspec.Struct) else value
    return sys.getsizeof(value) + (sum(map(_bytes_of, parts)) if isinstance(parts, tuple) else 0)
