"""A worker without peers fails: at the start, at the merge, and after a long sleep."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.dynamics import PlainGossip
from decent.errors import DeclaredDead, NoOtherWorker
from decent.schedule import Never
from decent.testing import Cluster, Limits, Network, cluster, cut, graphs, kill, pause
from decent.topology import Topology, family
from decent.worker import Worker

from .common import examples

LIMITS = Limits(chunk=3, silent_s=2.0, dead_s=5.0, start_s=10.0)


def no_step(worker: Worker) -> None:
    pass


def run(graph: Topology, faults: list[object], until_s: float = 300.0, **limits: bool) -> Cluster:
    c = cluster(
        graph, PlainGossip(), Never(), steps=5, learner=no_step, faults=faults,
        limits=replace(LIMITS, **limits),
    )  # fmt: skip
    return c.run(until_s)


@examples(30)
@given(st.data(), graphs(6))
def test_no_worker_is_merged_with_itself_only(data: st.DataObject, graph: Topology) -> None:
    """Any worker may sleep at any time, and any links may be cut meanwhile."""
    worker, time = st.integers(0, graph.n - 1), st.floats(0.0, 12.0)
    length = st.floats(0.0, 120.0)
    sleeps = st.builds(pause, worker, time, length)
    cuts = st.builds(cut, worker, worker, time, length)
    deaths = st.builds(kill, worker, time)
    faults = data.draw(st.lists(sleeps | cuts | deaths, max_size=4))
    c = run(graph, faults, 1000.0)
    for me in c.alive:
        assert graph.n == 1 or c.merges[me].among != (me,)
    ends = ("killed", "no other worker", "no neighbour", "without it")
    assert all(any(end in why for end in ends) for why in c.down.values())


@pytest.mark.long(unless=["sleepers0-6.0", "sleepers1-30.0", "sleepers4-6.0", "sleepers5-30.0"])
@pytest.mark.parametrize(
    ("sleepers", "for_s"),
    [([1], 6.0), ([0], 30.0), ([0], 400.0), ([3], 400.0), ([1, 2], 6.0), ([1, 2], 30.0)],
)
def test_a_worker_that_sleeps_through_the_merge_has_no_result(
    sleepers: list[int], for_s: float
) -> None:
    """The others have merged when it wakes up, and may have ended."""
    c = run(family("ring", 5), [pause(each, 2.0, for_s) for each in sleepers], 2.0 + for_s - 0.1)
    others = tuple(sorted({*range(5)} - {*sleepers}))
    merged = [me for me in others if me in c.merges and c.merges[me].closed]
    for me in merged if for_s > 100 else ():
        c.kill(me, "gone")  # as processes that have ended
    c.run(1000.0)
    for me in merged:
        assert c.merges[me].among == others
    results = {c.merges[me].among for me in c.alive if me in sleepers}
    if merged and len(sleepers) == 1:
        assert results == set()
        assert isinstance(c.workers[sleepers[0]].context.fatal, NoOtherWorker | DeclaredDead)


def test_a_worker_that_is_left_alone_fails() -> None:
    c = run(family("line", 2), [kill(1, 2.0)])
    assert isinstance(c.workers[0].context.fatal, NoOtherWorker)
    assert "worker 0 of 2 has no other worker to merge with" in c.down[0]
    assert "merge.alone = true" in c.down[0]


def test_a_worker_without_any_peer_fails() -> None:
    """It fails as soon as that is certain, not after the training."""
    graph = family("line", 2)
    network = Network(graph, cut={frozenset((0, 1))})
    c = cluster(
        graph, PlainGossip(), Never(), steps=99, learner=no_step, limits=LIMITS, network=network
    ).run(300.0)
    assert sorted(c.down) == [0, 1]
    assert all("has met no neighbour" in why for why in c.down.values())
    assert max(c.died_s.values()) < LIMITS.start_s + 2.0


def test_a_merge_of_one_worker_can_be_allowed() -> None:
    c = run(family("line", 2), [kill(1, 0.0)], alone=True)
    assert c.alive == [0]
    assert c.merges[0].among == (0,)
    assert c.finished()


def test_one_of_one_is_not_alone() -> None:
    c = run(family("line", 1), [])
    assert c.finished()
    assert c.merges[0].among == (0,)
