"""Emulate hosts whose uplinks have a limited rate. This needs root."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from race.cells import Uplink

from decent.dev.testbed import Testbed
from decent.dev.testbed.hosts import join_by_bridge, run_tool
from decent.dev.testbed.switch import Switch
from decent.topology import Link, family

RENDEZVOUS_PORT = 29400
PACKET_BYTES = 1514
BURST_S = 0.002
QUEUE_S = 0.1
LEAST_QUEUE_PACKETS = 64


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
            if link.free_bytes:
                run_tool(f"ip -n {host} link set eth0 gso_max_segs 1")  # count single packets
            run_tool(f"tc -n {host} -batch -", _limit_rate(link))
        yield bed


def sent_bytes(host: str) -> int:
    """Return how many bytes a host has sent, with all headers."""
    return int(run_tool(f"ip netns exec {host} cat /sys/class/net/eth0/statistics/tx_bytes"))


def _limit_rate(link: Uplink) -> list[str]:
    """Return the lines for `tc` that limit an uplink.

    With free bytes the rate is lowered, so that full packets are no faster than without them.
    Traffic with the rendezvous, which has statuses but no model, then bypasses the limit.
    """
    bytes_per_s = 1e6 * link.mbps / 8 * (1 - link.free_bytes / PACKET_BYTES)
    burst = PACKET_BYTES + BURST_S * bytes_per_s
    queue = max(LEAST_QUEUE_PACKETS * PACKET_BYTES, QUEUE_S * bytes_per_s)
    bucket = f"tbf rate {8 * bytes_per_s:.0f}bit burst {burst:.0f} limit {queue:.0f}"
    if not link.free_bytes:
        return [f"qdisc add dev eth0 root {bucket}"]
    bypass = "filter add dev eth0 parent 1: protocol ip u32 match ip"
    return [
        f"qdisc add dev eth0 root handle 1: stab overhead -{link.free_bytes} htb default 1",
        "class add dev eth0 parent 1: classid 1:1 htb rate 10gbit burst 1m cburst 1m quantum 60000",
        f"qdisc add dev eth0 parent 1:1 {bucket}",
        f"{bypass} sport {RENDEZVOUS_PORT} 0xffff flowid 1:0",
        f"{bypass} dport {RENDEZVOUS_PORT} 0xffff flowid 1:0",
    ]
