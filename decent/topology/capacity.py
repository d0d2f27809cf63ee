"""Capacity of links: how long an exchange takes on each edge, and the exchange rate to choose.

An edge carries one exchange at a time, and a contact that is due in the meantime is skipped. If
contacts come at random times with rate λ per second, and an exchange takes T seconds, a share of
1/(1 + λT) of the contacts is made (Erlang's loss formula for one server), and the edge is busy for
a share of λT/(1 + λT) of the time.

Some links are shared by several edges, and divide their bandwidth among the exchanges:

    the relay's link               all relayed edges. Both models enter and leave the relay, so an
                                   exchange uses twice what each of the two workers sends
    a worker's link to the relay   the relayed edges of this worker
    a worker's uplink              all edges of this worker, if the uplink's bandwidth is given

If Q other exchanges are expected there at the same time, one takes 1 + Q times as long as alone. Q
depends on these times, so both are found by iteration, as in Schweitzer's approximation of queueing
networks.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from decent.topology.edges import Edge
from decent.topology.graph import Link, Topology

IN_USE = 0.25
"""λT of the busiest edge at the recommended rate: four of five contacts are made."""
ENOUGH = 0.1
"""The highest rate that is recommended, in models that a worker sends per step. With one merge at
the end, more frequent exchanges do not make the result better."""
VALUE_BITS = 32
CHUNK = 1 << 15
"""Values sent at a time over a network link."""
ACCURACY = 1e-9
"""the relative change at which an iteration ends"""
MOST_ITERATIONS = 1000

Times = NDArray[np.float64]


def exchange_s(link: Link, values: float) -> float:
    """Return the seconds in which two workers exchange a model of `values` values of 32 bits, if no
    other exchange uses the link.

    Both workers send their model at the same time. The answer to the last chunk is sent after that
    chunk has arrived.
    """
    return _sending_s(link.bandwidth_bps, values + min(values, CHUNK)) + 2 * link.latency_s


def _sending_s(bandwidth_bps: float | None, values: float) -> float:
    return VALUE_BITS * values / bandwidth_bps if bandwidth_bps else 0.0


def exchange_times(
    topology: Topology,
    values: float,
    contacts_per_s: Sequence[float],
    uplink_bps: float | None = None,
) -> list[float]:
    """Estimate the seconds per model exchange on each edge, given the edges' exchange rates.

    The topology must have links. `uplink_bps` is the bandwidth with which a worker sends to all
    others together.
    """
    rates = np.array(contacts_per_s, np.float64)
    times_s = _solve_exchange_times(topology, values, uplink_bps, lambda times_s: rates * times_s)
    return [float(each) for each in times_s]


def merge_s(
    topology: Topology,
    values: float,
    loads: Mapping[Edge, float],
    uplink_bps: float | None = None,
) -> float:
    """Estimate the seconds needed to average the models of all workers over the links.

    `loads` has the number of models that each edge carries in each direction, all at the same time.
    """
    links = topology.links or ()
    models = [loads.get(edge, 0.0) for edge in topology.edges]
    times_s = [
        exchange_s(link, load * values) for link, load in zip(links, models, strict=True) if load
    ]
    shared_s: dict[int, float] = defaultdict(float)
    for use in _uses_of_shared_links(topology, values, uplink_bps):
        shared_s[use.link] += models[use.edge] * use.sending_s
    return max([*times_s, *shared_s.values()], default=0.0)


def recommended_rate(
    topology: Topology, values: float, step_s: float, uplink_bps: float | None = None
) -> float:
    """Return the number of models that a worker should send per local step, on average.

    A step takes `step_s` seconds, and the model has `values` values.
    """
    rates = np.array(topology.rates if topology.links else (), np.float64)

    def scaled_loads(times_s: Times) -> Times:
        """Return the load of each edge, scaled so that the busiest edge has `IN_USE`."""
        loads = rates * times_s
        return loads * (IN_USE / (loads.max(initial=0.0) or 1.0))

    times_s = _solve_exchange_times(topology, values, uplink_bps, scaled_loads)
    busiest = float((rates * times_s).max(initial=0.0))
    if not busiest:
        return ENOUGH
    return min(ENOUGH, IN_USE * step_s / busiest * topology.models_per_worker())


def _solve_exchange_times(
    topology: Topology,
    values: float,
    uplink_bps: float | None,
    loads: Callable[[Times], Times],
) -> Times:
    """Return the seconds T of an exchange on each edge, by fixed-point iteration over contention
    for shared links. `loads` maps these times to the edges' loads λT."""
    links = topology.links or ()
    alone_s = np.array([exchange_s(link, values) for link in links])
    round_trips_s = np.array([2 * link.latency_s for link in links])
    uses = [*_uses_of_shared_links(topology, values, uplink_bps)]
    edges = np.array([use.edge for use in uses], np.intp)
    shared = np.array([use.link for use in uses], np.intp)
    sending_s = np.array([use.sending_s for use in uses])
    times_s = alone_s
    for _ in range(MOST_ITERATIONS):
        busy = 1 - 1 / (1 + loads(times_s))
        others = np.bincount(shared, busy[edges])[shared] - busy[edges]
        before_s = times_s
        times_s = alone_s.copy()
        np.maximum.at(times_s, edges, sending_s * (1 + others) + round_trips_s[edges])
        if np.allclose(times_s, before_s, rtol=ACCURACY, atol=0):
            break
    return times_s


class _SharedLinkUse(NamedTuple):
    """One edge's use of a shared network link, with its sending time without contention."""

    edge: int
    link: int
    sending_s: float


def _uses_of_shared_links(
    topology: Topology, values: float, uplink_bps: float | None
) -> Iterator[_SharedLinkUse]:
    """Yield every use of a shared link by an edge.

    Number 0 is the relay's link; each worker has an odd one to the relay, and an even one to all.
    """
    through_relay_s = _sending_s(topology.relay_bps, 2 * values)
    uplink_s = _sending_s(uplink_bps, values)
    for k, (workers, link) in enumerate(zip(topology.edges, topology.links or (), strict=False)):
        if link.relayed:
            yield _SharedLinkUse(k, 0, through_relay_s)
        for worker in workers:
            if link.relayed:
                yield _SharedLinkUse(k, 1 + 2 * worker, _sending_s(link.bandwidth_bps, values))
            if uplink_s:
                yield _SharedLinkUse(k, 2 + 2 * worker, uplink_s)
