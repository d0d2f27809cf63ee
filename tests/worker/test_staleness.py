"""Whose steps count when workers come back. Each worker's steps move a value of its own."""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from decent.dynamics import PlainGossip
from decent.schedule import Continuous, Everyone, Never, Poisson
from decent.testing import Cluster, Fault, Limits, Network, Pace, cluster, cut, pause
from decent.topology import Link, family
from decent.worker import StepClock, Worker
from decent.worker.codes.codecs import Sign
from decent.worker.peers.staleness import Staleness
from decent.worker.wire.messages import Part, Training

STEPS = 200
STEP = 0.001
METHODS: dict[str, dict[str, Any]] = {
    "gossip": {"schedule": Poisson(), "codec": Sign()},
    "all": {"schedule": Continuous()},
    "local-sgd": {"schedule": Everyone(5)},
    "pairs": {"schedule": Poisson()},
}
all_methods = pytest.mark.parametrize("method", METHODS)


def own_value(worker: Worker) -> None:
    worker.slots.array[0, worker.me] += STEP


def make(
    n: int, faults: Sequence[Fault], learner: Callable[[Worker], None] = own_value, **options: Any
) -> Cluster:
    graph = family("complete", n, rate=4.0)
    options = {"paces": [Pace(0.5)], "shares_progress": True} | options
    return cluster(
        graph, PlainGossip(), initial=np.ones((n, 8)), steps=STEPS, learner=learner, faults=faults,
        network=Network(graph, Link(0.02)), limits=Limits(chunk=8), clock=StepClock, **options,
    )  # fmt: skip


def merged_steps(c: Cluster) -> np.ndarray[Any, Any]:
    """Return how many steps the merged model has in each value."""
    c.run(1000.0)
    assert c.finished()
    assert c.down == {}
    return (c.merges[0].result - 1) / STEP


@all_methods
@pytest.mark.parametrize("apart", [{3}, {2, 3}], ids=["one and three", "two and two"])
def test_groups_that_have_both_trained_count_by_their_work(method: str, apart: set[int]) -> None:
    faults = [cut(i, j, 5.0, 80.0) for i in apart for j in {*range(4)} - apart]
    steps = merged_steps(make(4, faults, **METHODS[method]))[:4]
    # The default loses a part of the 30 steps in which it still counts on the other side.
    np.testing.assert_allclose(steps, STEPS / 4, atol=9 if method == "all" else 5)


@all_methods
def test_a_slow_worker_that_is_connected_is_never_behind(method: str) -> None:
    trace: list[dict[str, Any]] = []
    c = make(3, [], paces=[Pace(0.1), Pace(0.1), Pace(3.0)], trace=trace, **METHODS[method])
    for worker in c.workers.values():  # private data
        worker.run_progress.training = Training(STEPS, data=1 + worker.me)
    assert merged_steps(c)[2] > 0.3
    assert [each for each in trace if each["event"] == "fault"] == []


@all_methods
def test_steps_at_an_old_learning_rate_reach_no_other_model(method: str) -> None:
    """The woken script makes five more steps before it skips to the run's."""

    def step(worker: Worker) -> None:
        own_value(worker)
        is_old = c.now_s > 60 and worker.run_progress.step < 50
        worker.slots.array[0, 7] += is_old * STEP

    def skip() -> None:
        progress = c.workers[1].run_progress
        ahead = c.workers[0].run_progress.step - progress.step
        progress.training = replace(progress.training, ahead=ahead)

    c = make(2, [pause(1, 5.0, 55.0)], step, **METHODS[method])
    c._shares_progress = False
    c.at(62.6, skip)
    steps = merged_steps(c)
    assert abs(steps[7]) < 0.6, "the merge of gossip rounds to half a step"
    assert steps[1] > 20, "it counts again afterwards"


@pytest.mark.parametrize(("asleep_s", "weight"), [(6.0, 0.5), (60.0, 0.0)])
def test_a_single_merge_leaves_out_only_a_long_sleeper(asleep_s: float, weight: float) -> None:
    c = make(2, [pause(1, 35.0, asleep_s)], schedule=Never())
    assert merged_steps(c)[0] == pytest.approx((1 - weight) * STEPS)


def test_survivors_meet_with_the_same_updates_of_a_worker_that_has_died() -> None:
    """The last updates of worker 2 reach only worker 0."""
    c = make(3, [], schedule=Continuous(), paces=[Pace(20.0), Pace(20.0), Pace(19.0)])
    for worker in c.workers.values():
        worker.run_progress.training = Training(STEPS, part=Part(1 / 3))
    c.run(37.9).network.cut.add(frozenset((1, 2)))
    c.run(38.5).kill(2)
    survivors = [c.workers[0], c.workers[1]]
    c.run(40.01)
    for worker in survivors:
        worker.means.sender.flush(0.5)
    models = []
    for worker in reversed(survivors):
        c.run(50.0, until=lambda _, worker=worker: worker.method.mean_model.step == 2)
        assert worker.method.mean_model.step == 2
        models.append(np.concatenate([values for _, values in worker.method.mean_model.spans()]))
    np.testing.assert_array_equal(*models)


@pytest.mark.parametrize("asleep_at_s", [0.3, 0.8, 2.3])
def test_a_sleep_in_the_first_steps_does_not_make_a_round_as_long(asleep_at_s: float) -> None:
    """A round's updates are paced over its length, and the worker sends nothing else meanwhile."""
    c = make(2, [pause(1, asleep_at_s, 30.0)], schedule=Continuous())
    rounds_s = [c.run(30 + k / 4).workers[1].means.sender.round_s for k in range(60)]
    assert max(rounds_s) < Limits.dead_s / 3


@pytest.mark.parametrize("ahead", [0, 3, 6, 50])
def test_workers_that_resume_together_are_not_behind_whoever_steps_first(ahead: int) -> None:
    """The peer's checkpoint was taken some steps later than this worker's."""
    own, peer = (Staleness(is_used=True) for _ in range(2))
    for each, reached in (own, 80), (peer, 80 + ahead):
        each.restore({"reached": reached})
        each.trust_peers()
    own.hear(1, peer.standing(0, 0.0), True, 0.0)
    own.on_steps(1, 0.1)
    peer.on_steps(2, 0.2)
    own.hear(1, peer.standing(0, 0.2), True, 0.2)
    assert not own.is_behind
