"""Nothing from before a restore reaches the restored model, however late a worker loads it."""

import numpy as np
import pytest

from decent.dynamics import PlainGossip
from decent.schedule import Continuous
from decent.testing import Network, StepClock, cluster
from decent.topology import Link, family
from decent.worker import Worker

from .test_gossip import LIMITS, VALUES, gossip, learn, models


def explode_in_step_8(worker: Worker) -> None:
    learn(worker)
    if worker.context.clock.steps == 7 and worker.me:
        worker.slots.array[0] += 1e4**worker.me


@pytest.mark.parametrize("late_s", [0.0, 0.1, 2.0])
@pytest.mark.parametrize("averaging", ["all", "gossip"])
def test_all_go_on_from_the_restored_model(averaging: str, late_s: float) -> None:
    graph = family("complete", 3, rate=4)
    options = {"learner": explode_in_step_8, "network": Network(graph, Link(0.02), 1)}
    saved = np.ones(VALUES, np.float32)
    if averaging == "gossip":
        c = gossip(graph, 24, **options)
    else:
        options |= {"initial": np.tile(saved, (3, 1)), "limits": LIMITS, "clock": StepClock}
        c = cluster(graph, PlainGossip(), Continuous(), steps=24, **options)
    c.run(
        until=lambda c: all(each.context.clock.steps >= 8 for each in c.workers.values()),
        until_s=20,
    )
    assert models(c).max() > 1000
    for worker in c.workers.values():
        worker.method.expect_restored()
    for worker in c.workers.values():
        worker.method.load_restored(saved)
        c._after_event(worker)
        c.run(c.now_s + late_s)
    assert c.run(100).finished()
    assert np.abs(c.merges[0].result - saved).max() < 1
    assert c.merges[0].among == (0, 1, 2)
