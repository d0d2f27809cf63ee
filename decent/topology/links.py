"""Links between hosts: what they do to packets, which one joins two workers, and links as text,
such as ``latency=120ms loss=0.01``.

There is no socket and no clock here: packets and times are passed in.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from decent.errors import ConfigError, TopologyError, did_you_mean
from decent.inputs import numbers
from decent.topology import Edge, Link, Topology

DEFAULT_LINK = Link(0.01)
"""has the properties that a topology does not give, as in `decent simulate`"""
OPTIONAL = "bandwidth_bps", "jitter", "loss"
"""the properties that a topology may leave out if it gives latencies"""
MAX_QUEUE_S = 0.2
"""packets that would wait longer for a busy link are dropped, as routers do"""


def with_links(
    topology: Topology, default: Link = DEFAULT_LINK, relay_bps: float | None = None
) -> Topology:
    """Return the topology with missing link properties filled in from `default`.

    `relay_bps` is the bandwidth of the relay, if not that in the topology. If there is one, and the
    topology has no links, all edges are relayed, and `default` leads from a worker to the relay.
    Raises ConfigError if the links do not use the relay.
    """
    relay_bps = relay_bps or topology.relay_bps
    if relay_bps:
        default = replace(default, latency_s=2 * default.latency_s, relayed=True)
    given = topology.links or [default] * len(topology.edges)
    if relay_bps and given and not any(link.relayed for link in given):
        raise ConfigError(
            "there is a relay, but no edge of the topology is relayed",
            remedy="add relayed = true in its file to the edges that use the relay",
        )
    links = tuple(_with_defaults(link, default) for link in given)
    return replace(topology, links=links, relay_bps=relay_bps)


def _with_defaults(link: Link, default: Link) -> Link:
    """Return the link with those properties of `default` that it does not have itself."""
    optional = {name: getattr(link, name) or getattr(default, name) for name in OPTIONAL}
    return replace(link, **optional)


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
            found[i, j] = _with_defaults(link, default)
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


# links as text

KEYS: dict[str, tuple[str, str, Callable[[str], float]]] = {
    "latency": ("latency_s", "120ms", lambda text: float(text.removesuffix("ms")) / 1000),
    "bandwidth": (
        "bandwidth_bps",
        "50Mbit",
        lambda text: 8 * numbers.parse_rate("bandwidth", text),
    ),
    "jitter": ("jitter", "0.1", float),
    "loss": ("loss", "0.01", float),
}
"""a key → the field of a link, an example of its value, and the function that reads the value"""


def update_link(link: Link, settings: Iterable[str]) -> Link:
    """Return `link` with changes such as "latency=120ms". Raises ConfigError for invalid ones."""
    for setting in settings:
        key, _, value = setting.partition("=")
        if key not in KEYS:
            examples = ", ".join(f"{key}={example}" for key, (_, example, _) in KEYS.items())
            remedy = did_you_mean(key, KEYS, f"write for example {examples}")
            raise ConfigError(f"a link has no property {key!r}", remedy=remedy)
        field, example, read = KEYS[key]
        try:
            change: dict[str, Any] = {field: read(value)}
            link = replace(link, **change)
        except (ValueError, TopologyError):
            message = f"{setting!r} is not a valid property of a link"
            raise ConfigError(message, remedy=f"write a value such as {key}={example}") from None
    return link
