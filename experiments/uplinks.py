"""Emulate hosts whose uplinks have a limited rate. This needs root."""

from collections.abc import Iterator
from contextlib import contextmanager

from msgspec import Struct

from decent.topology import Link, family
from experiments.tools.testbed import Testbed
from experiments.tools.testbed.hosts import join_by_bridge, run_tool
from experiments.tools.testbed.switch import Switch

RENDEZVOUS_PORT = 29400
PACKET_BYTES = 1514
BURST_S = 0.002
QUEUE_S = 0.1
LEAST_QUEUE_PACKETS = 64


class Uplink(Struct, frozen=True):
    """The link of each host."""

    mbps: float
    round_trip_s: float = 0.0


class Hosts(Testbed):
    """A testbed without netem, whose queues would take the place of those of the uplinks."""

    def _connect(self, bridge: str) -> None:
        if any(link.latency_s for link in self.links.values()):
            self._network = Switch(self.names)
            self._update_links(*self.links)
        else:
            join_by_bridge(self.names, bridge)  # the switch is too slow for a gigabit


@contextmanager
def emulate(machines: int, link: Uplink) -> Iterator[Testbed]:
    """Yield a testbed in which each host has this uplink."""
    with Hosts(family("complete", machines), Link(link.round_trip_s / 2)) as bed:
        for host in bed.names:
            run_tool(f"tc -n {host} qdisc add dev eth0 root {_token_bucket(link)}")
        yield bed


def sent_bytes(host: str) -> int:
    """Return how many bytes a host has sent, with all headers."""
    return int(run_tool(f"ip netns exec {host} cat /sys/class/net/eth0/statistics/tx_bytes"))


def _token_bucket(link: Uplink) -> str:
    """Return the arguments of `tc` that limit an uplink."""
    bytes_per_s = 1e6 * link.mbps / 8
    burst = PACKET_BYTES + BURST_S * bytes_per_s
    queue = max(LEAST_QUEUE_PACKETS * PACKET_BYTES, QUEUE_S * bytes_per_s)
    return f"tbf rate {8 * bytes_per_s:.0f}bit burst {burst:.0f} limit {queue:.0f}"
