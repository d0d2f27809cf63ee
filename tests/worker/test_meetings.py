"""A meeting gives all workers the mean of their models, and changes none of them."""

from typing import Any

import numpy as np
import pytest

from decent import testing
from decent.dynamics import Diloco, PlainGossip
from decent.schedule import Everyone, Never, Poisson
from decent.testing import Cluster, Network, StepClock, cluster
from decent.topology import Link, family
from decent.worker import Worker
from decent.worker.codes import codecs
from decent.worker.wire.messages import Part, Training

from .test_gossip import LIMITS, STEP, VALUES, learn, models

METHODS = {
    "gossip": (PlainGossip(), Poisson(), "sign"),
    "once": (PlainGossip(), Poisson(), "exact"),
    "local-sgd": (PlainGossip(), Everyone(3), "int8"),
    "diloco": (Diloco(), Everyone(3), "int8"),
    "never": (PlainGossip(), Never(), "exact"),
}
GRAPH = family("circulant", 7, rate=0.3)


def run(method: str, steps: int, loss: float = 0.0, **options: Any) -> Cluster:
    dynamics, schedule, codec = METHODS[method]
    return cluster(
        GRAPH, dynamics, schedule, initial=np.ones((GRAPH.n, VALUES), "f4"), steps=steps,
        limits=LIMITS, codec=codecs.get(codec), clock=StepClock, learner=learn,
        network=Network(GRAPH, Link(0.01), loss=loss), **options,
    )  # fmt: skip


def meet(c: Cluster, *callers: int) -> None:
    for me in callers:
        c._act_if_alive(c.workers[me], lambda worker: worker.meet(c.now_s))


def results(c: Cluster) -> list[Any]:
    return [c.workers[me].method.meetings.result for me in c.alive]


@pytest.mark.long(unless=["0.1-one calls-never"])
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("callers", [(3,), range(7)], ids=["one calls", "all call"])
@pytest.mark.parametrize("loss", [0.0, 0.1])
def test_the_last_meeting_is_the_merge(method: str, callers: Any, loss: float) -> None:
    c = run(method, 10, loss, merge=False).run(10.01)
    meet(c, *callers)
    met = results(c.run(100))
    assert all(np.array_equal(each, met[0]) for each in met)
    assert np.std(met[0] - models(c).mean(0)) < 0.3 * STEP
    assert {worker.method.mean_model.step for worker in c.workers.values()} == {10}

    c.merging = True
    for worker in c.workers.values():
        c._act_if_alive(worker, c._schedule_next_step)
    c.run(200)
    assert all(np.array_equal(merge.result, met[0]) for merge in c.merges.values())
    assert c.finished()


@pytest.mark.long(unless=["never"])
@pytest.mark.parametrize("method", METHODS)
def test_workers_that_have_begun_to_merge_take_part(method: str) -> None:
    c = run(method, 10, faults=[testing.slow(3, 1.2)]).run(11)
    c.merging = False
    meet(c.run(12.5), 3)
    met = results(c.run(30))[3]
    c.merging = True
    c._act_if_alive(c.workers[3], c._schedule_next_step)
    c.run(100)
    assert all(np.array_equal(merge.result, met) for merge in c.merges.values())


def test_a_meeting_changes_no_model() -> None:
    with_meeting = run("never", 20).run(10.01)
    meet(with_meeting, 0)
    without = run("never", 20).run(100)
    assert np.array_equal(models(with_meeting.run(100)), models(without))
    assert not any(worker.method.meetings for worker in with_meeting.workers.values())


@pytest.mark.long(unless=["0.1-never"])
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("after_s", [0.0, 0.03, 0.06, 0.1])
def test_a_lost_worker_is_left_out(method: str, after_s: float) -> None:
    c = run(method, 10, merge=False, faults=[testing.kill(0, at_s=10.5 + after_s)]).run(10.5)
    meet(c, 3)
    met = results(c.run(60))
    assert met[0] is not None
    assert all(np.array_equal(each, met[0]) for each in met)


@pytest.mark.long(unless=["diloco"])
@pytest.mark.parametrize("method", ["gossip", "local-sgd", "diloco"])
def test_a_worker_without_a_part_of_the_batch_does_not_count(method: str) -> None:
    def final_model(idle_step: float) -> Any:
        def step(worker: Worker) -> None:
            worker.slots.array[0] += np.linspace(1, 2, VALUES) * (STEP if worker.me else idle_step)

        c = run(method, 12)
        c.learner = step
        for me, worker in c.workers.items():
            worker.run_progress.training = Training(12, part=Part(1 / 6 if me else 0.0))
        assert np.abs(models(c.run(100))).max() < 2
        return c.merges[0].result

    np.testing.assert_allclose(final_model(0.0), final_model(STEP), atol=0.5 * STEP)


def test_a_slow_worker_is_not_awaited_for_long() -> None:
    c = run("never", 10, merge=False, faults=[testing.slow(5, 3)]).run(10.01)
    meet(c, 0)
    assert c.run(21).workers[0].method.meetings.result is not None


def test_a_worker_far_behind_takes_part_in_every_meeting() -> None:
    c = run("never", 200, merge=False, faults=[testing.slow(5, 1.5)])
    for step in range(40, 200, 20):
        meet(c.run(step + 0.01), 0)
        assert not c.run(step + 19).workers[0].method.meetings.is_open
        assert len(c.workers[5].method.meetings) <= 2


def test_a_worker_that_was_left_out_learns_so() -> None:
    c = run("gossip", 10, merge=False, faults=[testing.pause(2, at_s=10.5, for_s=30)]).run(11)
    meet(c, 0)
    meet(c.run(45), 2)
    assert c.run(80).workers[2].method.mean_model.step == -10
