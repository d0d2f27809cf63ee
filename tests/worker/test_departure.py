"""A worker that leaves on purpose takes little of what it has learned with it."""

import math
from typing import Any

import numpy as np
import pytest

from decent.dynamics import PlainGossip
from decent.schedule import Never, Poisson
from decent.testing import Limits, Network, cluster, cut
from decent.topology import Link, Topology, family

LIMITS = Limits(chunk=2, window=2, silent_s=1.5, dead_s=4.0, start_s=20.0, alone=True)


def departing(topology: Topology, dynamics: Any, schedule: Any, **options: Any) -> Any:
    """Return workers of which the first has begun to leave at 5 s; only it has a value, 1."""
    initial = np.zeros((topology.n, 4))
    initial[0] = 1.0
    c = cluster(
        topology, dynamics, schedule, 4, initial=initial, limits=LIMITS, merge=False, **options
    )
    c.run(5.0)
    c.workers[0].depart(30.0, 5.0)
    return c


@pytest.mark.parametrize("neighbours", [1, 2, 4])
def test_it_halves_what_it_takes_along_with_each_neighbour(neighbours: int) -> None:
    star = family("star", neighbours + 1)
    c = departing(star, PlainGossip(), Never(), network=Network(star, Link(0.05)))
    total = c.total()
    c.run(10.0)
    left = c.workers[0]
    assert left.departure.done
    assert sorted(left.departure.reached) == list(range(1, neighbours + 1))
    np.testing.assert_allclose(left.slots.array, 0.5**neighbours)
    np.testing.assert_allclose(c.total(), total)


def test_the_sum_stays_while_all_others_exchange() -> None:
    ring = family("ring", 6, rate=2.0)
    c = departing(ring, PlainGossip(), Poisson(), network=Network(ring, Link(0.05)))
    c.run(15.0)
    assert sorted(c.workers[0].departure.reached) == [1, 5]
    for worker in c.workers.values():
        worker.run_progress.ended = True
    c.run(20.0)  # until no exchange is open
    np.testing.assert_allclose(c.total()[0], 1.0)


def test_it_does_not_wait_for_neighbours_that_cannot_be_reached() -> None:
    line = family("line", 3)
    faults = [cut(0, 1, 2.0, math.inf)]
    c = departing(line, PlainGossip(), Never(), network=Network(line, Link(0.05)), faults=faults)
    c.run(40.0)
    assert c.workers[0].departure.done
    assert c.workers[0].departure.reached == []
