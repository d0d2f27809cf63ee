"""Join hosts by netem, the network emulator of Linux, if the kernel has it.

A bridge joins all hosts. Each host has a queue for every other one, with the properties of the
link.
"""

import json
from collections.abc import Iterator, Mapping, Sequence

from decent.topology import Edge, Link
from experiments.tools.testbed.hosts import FIRST_ADDRESS, join_by_bridge, run_tool
from experiments.tools.testbed.links import MAX_QUEUE_S


class Netem:
    """Joins `hosts` by a bridge in the namespace `bridge`.

    Raises RuntimeFault if the kernel lacks a module. Links are given by (sender, receiver).
    """

    def __init__(self, hosts: Sequence[str], bridge: str) -> None:
        probe = [*_create_queues("lo", 1), "qdisc add dev lo parent 1:1 netem"]
        run_tool(f"tc -n {bridge} -batch -", probe)
        join_by_bridge(hosts, bridge)
        self._hosts = hosts
        for host in hosts:
            run_tool(f"ip -n {host} link set eth0 gso_max_segs 1")  # packets are lost one by one
            run_tool(f"tc -n {host} -batch -", _create_queues("eth0", len(hosts)))

    def set_links(self, links: Mapping[Edge, Link]) -> None:
        """Set the latency, bandwidth and loss of these links, given by (sender, receiver)."""
        for (sender, receiver), link in links.items():
            queue = f"dev eth0 parent 1:{receiver + 1:x} netem {_netem_options(link)}"
            run_tool(f"tc -n {self._hosts[sender]} qdisc replace {queue}")

    def stats(self) -> dict[Edge, tuple[int, int]]:
        """Return how many packets were carried and dropped."""
        found = {}
        for sender, host in enumerate(self._hosts):
            for queue in json.loads(run_tool(f"tc -n {host} -s -j qdisc show dev eth0")):
                if queue["kind"] == "netem":
                    receiver = int(queue["parent"].removeprefix("1:"), 16) - 1
                    found[sender, receiver] = queue["packets"], queue["drops"]
        return found

    def close(self) -> None:
        """Do nothing: the kernel removes queues and bridge with the namespaces."""


def _create_queues(device: str, hosts: int) -> Iterator[str]:
    """Yield the lines for `tc` that create a queue without limits for each host."""
    yield f"qdisc add dev {device} root handle 1: htb"
    for host in range(hosts):
        root = f"dev {device} parent 1:"
        queue = f"1:{host + 1:x}"
        yield f"class add {root} classid {queue} htb rate 100gbit quantum 60000"
        address = FIRST_ADDRESS + host
        yield f"filter add {root} protocol ip u32 match ip dst {address} flowid {queue}"


def _netem_options(link: Link) -> str:
    """Return the options of netem for a link. The limit is a number of waiting packets."""
    delay_us = 1e6 * link.latency_s
    packets = 1e5
    rate = ""
    if link.bandwidth_bps:
        packets = 10 + link.bandwidth_bps * (MAX_QUEUE_S + link.latency_s) / 8 / 1500
        rate = f"rate {link.bandwidth_bps:.0f}bit"
    jitter = ""
    if link.jitter:
        jitter = f"{delay_us * link.jitter:.0f}us distribution normal"
    return f"delay {delay_us:.0f}us {jitter} {rate} limit {packets:.0f} loss {100 * link.loss:g}%"
