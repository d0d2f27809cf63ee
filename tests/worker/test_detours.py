"""The merge leaves out no worker that is heard by some path."""

from typing import Any

import numpy as np
import pytest

from decent.dynamics import PlainGossip
from decent.schedule import Continuous, Everyone, Poisson
from decent.testing import Cluster, Fault, Limits, Network, cluster, cut, kill, lose, pause, rejoin
from decent.topology import Link, family
from decent.worker import StepClock

THREE = family("complete", 3)
LIMITS = Limits(chunk=4, silent_s=1.5, dead_s=4.0)
END_S = 20.0
"""when workers have made their steps"""
all_methods = pytest.mark.parametrize(
    "schedule", [Continuous(), Everyone(5), Poisson()], ids=["continuous", "intervals", "pairs"]
)


def run(schedule: Any, faults: list[Fault], trace: list[dict[str, Any]] | None = None) -> Cluster:
    """Return three workers after their merge."""
    c = cluster(
        THREE, PlainGossip(), schedule, initial=np.zeros((3, 8), np.float32), steps=int(END_S),
        learner=step, network=Network(THREE, Link(0.02)), limits=LIMITS, clock=StepClock,
        faults=faults, trace=trace,
    ).run(200.0)  # fmt: skip
    assert c.finished()
    return c


def step(worker: Any) -> None:
    worker.slots.array[0] += 0.01


@all_methods
@pytest.mark.parametrize("late", [0, 1])
@pytest.mark.parametrize(
    "absence", [[pause(2, 3.0, 10.0)], [kill(2, 3.0), rejoin(2, 13.0)]], ids=["slept", "restarted"]
)
def test_a_returned_worker_is_merged_although_one_neighbour_hears_it_late(
    schedule: Any, late: int, absence: list[Fault]
) -> None:
    c = run(schedule, [*absence, cut(late, 2, 3.0, END_S - 1.0), lose(0.5, END_S, 0.1)])
    assert c.down == {}
    for merge in c.merges.values():
        assert merge.among == (0, 1, 2)
        np.testing.assert_array_equal(merge.result, c.merges[0].result)


@all_methods
def test_a_worker_that_all_miss_delays_nothing(schedule: Any) -> None:
    trace: list[dict[str, Any]] = []
    c = run(schedule, [kill(2, 3.0)], trace)
    assert c.merges[0].among == (0, 1)
    assert c.now_s < END_S + 1.0
    assert "merging without" not in [event.get("what") for event in trace]
