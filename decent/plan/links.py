"""Measure the links between machines, with a run whose workers exchange on one pair at a time.

So no two exchanges share a link. The latency is half of the round trip of a heartbeat while nothing
else is sent. The chunks of an exchange arrive as fast as the link carries them, so the times in the
trace give its bandwidth.

Then all pairs exchange at once. This shows how much the relay carries, if some pairs need it: both
models of an exchange go through it. This file is also the script of the workers.
"""

import json
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import combinations

import torch
from torch import nn

import decent
from decent.errors import ConfigError, RuntimeFault
from decent.inputs.host_list import Host
from decent.launcher import hosts
from decent.observe.traces import Event, read_events
from decent.schedule import View
from decent.topology import Link, Topology
from decent.transport.configured import REMOTE_KIB

CHUNKS = 32
"""chunks of an exchange"""
CHUNK_MBIT = 8192e-6 * REMOTE_KIB
STEP_S = 0.05
"""the time of a local step"""
TRACE_S = 2.0
"""how long the end of the trace is waited for"""
IDLE_S = 10.0
"""how long heartbeats are measured after the last exchange"""


def measure(
    machines: Sequence[Host], seconds: float, print_line: Callable[[str], None]
) -> Topology:
    """Return a topology of these machines, with an edge between those that reach each other.

    Each link is measured for `seconds`. Raises RuntimeFault if the run fails.
    """
    names = [host.name.rpartition("@")[2] for host in machines]
    if len(names) < 2:
        message = "cannot measure links with only one host"
        raise ConfigError(message, remedy="give two or more hosts, such as berlin,oslo")
    if len({*names}) < sum(host.workers for host in machines):
        raise ConfigError("a host is given more than once", remedy="give each host once")
    arguments = ["--json", "--set", "topology.name=complete", "-m", __name__, str(seconds)]
    with tempfile.TemporaryFile("w+", encoding="utf-8") as output:
        code = hosts.launch(machines, arguments, print_line, output)
        output.seek(0)
        text = output.read()
    if code not in (0, 1) or not text:
        raise RuntimeFault(f"the links were not measured: the run has ended with exit code {code}")
    workers = json.loads(text)["workers"]
    links = {}
    relayed_mbps = [0.0]  # of each relayed edge alone
    at_once_mbps = 0.0  # of all relayed edges together
    for i, j in combinations(range(len(names)), 2):
        ends = ((i, j), (j, i))
        round_trips_s = [workers[me]["round_trips_s"].get(str(peer)) for me, peer in ends]
        round_trips_s = [each for each in round_trips_s if each]
        mbps = workers[i]["metrics"].get(f"mbps_{j}")
        if round_trips_s and mbps:
            latency_s = min(round_trips_s) / 2
            relayed = any(peer in workers[me]["relayed"] for me, peer in ends)
            if relayed:
                relayed_mbps.append(mbps)
                at_once_mbps += workers[i]["metrics"].get(f"mbps_{j}_at_once", 0.0)
            links[i, j] = Link(
                float(f"{latency_s:.3g}"), float(f"{1e6 * mbps:.3g}"), relayed=relayed
            )
        else:
            print_line(f"{names[i]} and {names[j]} cannot reach each other, so they have no edge")
    relay_bps = float(f"{2e6 * max(at_once_mbps, *relayed_mbps):.3g}")
    return Topology.from_edges(
        len(names),
        list(links),
        links=list(links.values()),
        names=tuple(names),
        relay_bps=relay_bps or None,
        source=f"measured on {time.strftime('%Y-%m-%d')}",
    )


# the script of the workers


def exchange_in_turn(seconds: float) -> None:
    """Generate test traffic: between each pair of workers in turn, then between all at once.

    A turn takes `seconds`. In a pair, the worker with the lower number starts the exchanges.
    """
    turn = seconds / STEP_S

    def schedule(view: View) -> Iterator[tuple[float, int]]:
        pairs = [*combinations(range(view.workers), 2)]
        for k, (i, j) in enumerate(pairs):
            if i == view.worker:
                for step in range(int(turn / 2)):
                    yield k * turn + step, j
        for step in range(int(turn / 2)):
            for peer in range(view.worker + 1, view.workers):
                yield len(pairs) * turn + step, peer

    model = nn.ParameterList([nn.Parameter(torch.zeros(CHUNKS * REMOTE_KIB * 256))])
    optimizer = torch.optim.SGD(model.parameters())
    with decent.Gossip(model, optimizer, schedule=schedule, dynamics="gossip") as gossip:
        pairs = gossip.world.n * (gossip.world.n - 1) // 2
        start_s = time.perf_counter()
        while time.perf_counter() < start_s + seconds * (pairs + 1):
            gossip.step()
            time.sleep(max(0.0, start_s + gossip.steps * STEP_S - time.perf_counter()))
        time.sleep(TRACE_S)
        assert gossip.world.folder is not None
        trace = [*read_events(gossip.world.folder, gossip.world.me)]
        gossip.log(**{f"mbps_{peer}": rate for peer, rate in read_bandwidths(trace).items()})
        middle = (pairs + 0.25) * turn, (pairs + 0.5) * turn  # of the time in which all exchange
        at_once = read_throughputs(trace, *middle)
        gossip.log(**{f"mbps_{peer}_at_once": rate for peer, rate in at_once.items()})
        gossip.merge()
        time.sleep(IDLE_S)


def read_bandwidths(trace: Iterable[Event]) -> dict[int, float]:
    """Return the bandwidth from each peer in Mbit/s.

    It is the highest one of an exchange, measured in its second half: in the first half, more and
    more chunks are sent at a time.
    """
    arrivals_s = defaultdict[tuple[int, int], list[float]](list)  # by peer and exchange
    for event in trace:
        if event.event == "apply":
            arrivals_s[event.peer, event.seq].append(event.s)
    highest = defaultdict[int, float](float)
    for (peer, _), times_s in arrivals_s.items():
        seconds = times_s[-1] - times_s[len(times_s) // 2]
        if seconds > 0:
            chunks = (len(times_s) - 1) // 2
            highest[peer] = max(highest[peer], CHUNK_MBIT * chunks / seconds)
    return highest


def read_throughputs(trace: Iterable[Event], start: float, end: float) -> dict[int, float]:
    """Return the Mbit/s received from each peer between the local steps `start` and `end`."""
    chunks = Counter(
        event.peer for event in trace if event.event == "apply" and start <= event.t < end
    )
    seconds = (end - start) * STEP_S
    return {peer: CHUNK_MBIT * count / seconds for peer, count in chunks.items()}


if __name__ == "__main__":
    exchange_in_turn(float(sys.argv[1]))
