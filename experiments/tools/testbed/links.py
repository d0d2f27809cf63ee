"""Which link joins two hosts, and what it does to packets.

There is no socket and no clock here: packets and times are passed in.
"""

import math
from dataclasses import dataclass, replace

import numpy as np

from decent.topology import Edge, Link, Topology
from decent.topology.links import DEFAULT_LINK, with_defaults

MAX_QUEUE_S = 0.2
"""packets that would wait longer for a busy link are dropped, as routers do"""


def all_links(topology: Topology, default: Link = DEFAULT_LINK) -> dict[Edge, Link]:
    """Return the link between each pair of workers i < j.

    The link of an edge has what the topology gives, and the rest from `default`. Two workers
    without an edge have a link like `default`, with the latency of the shortest path over edges.
    """
    given = topology.links or [default] * len(topology.edges)
    links = dict(zip(topology.edges, given, strict=True))
    latency_s = np.full((topology.n, topology.n), math.inf)
    for (i, j), link in links.items():
        latency_s[i, j] = latency_s[j, i] = link.latency_s
    for k in range(topology.n):  # Floyd and Warshall
        latency_s = np.minimum(latency_s, latency_s[:, k, None] + latency_s[k])
    found = {}
    for i in range(topology.n):
        for j in range(i + 1, topology.n):
            link = links.get((i, j)) or replace(default, latency_s=float(latency_s[i, j]))
            found[i, j] = with_defaults(link, default)
    return found


@dataclass
class OneWayLink:
    """One direction of a link. Packets keep their order; `link` may change at any time."""

    link: Link
    rng: np.random.Generator
    carried: int = 0
    dropped: int = 0
    free_s: float = 0.0  # when the next packet may leave
    last_arrival_s: float = 0.0

    def send(self, size: int, now_s: float) -> float | None:
        """Return the arrival time of a packet of `size` bytes sent now; None if it is lost."""
        link = self.link
        leaves_s = max(now_s, self.free_s)
        if leaves_s - now_s > MAX_QUEUE_S or (link.loss and self.rng.random() < link.loss):
            self.dropped += 1
            return None
        if link.bandwidth_bps:
            leaves_s += 8 * size / link.bandwidth_bps
            self.free_s = leaves_s
        factor = math.exp(link.jitter * self.rng.normal()) if link.jitter else 1.0
        self.carried += 1
        self.last_arrival_s = max(self.last_arrival_s, leaves_s + link.latency_s * factor)
        return self.last_arrival_s
