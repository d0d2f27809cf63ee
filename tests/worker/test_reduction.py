"""The global merge returns the weighted mean of all workers alive, with any losses and deaths."""

from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.dynamics import Acid, Array, PlainGossip
from decent.errors import DeclaredDead, RuntimeFault
from decent.schedule import Never, Poisson, stream
from decent.testing import (
    Cluster,
    Limits,
    Network,
    Pace,
    cluster,
    cut,
    fault_scripts,
    graphs,
    kill,
    lose,
    pause,
)
from decent.topology import Link, Topology, family
from decent.worker import Packet, Worker
from decent.worker.means.trees import spanning_tree, spanning_trees
from decent.worker.wire import messages as m

from .common import examples

PATIENT = Limits(chunk=3, silent_s=1e9, dead_s=1e9, start_s=1e9, alone=True)
MORTAL = Limits(chunk=3, silent_s=2.0, dead_s=5.0, start_s=10.0, alone=True)


def no_step(worker: Worker) -> None:
    pass


def merged(graph: Topology, start: Array | None = None, steps: int = 3, **options: Any) -> Cluster:
    """Return workers that do not train or exchange anything before the merge."""
    options = {"learner": no_step, "limits": MORTAL, **options}
    return cluster(graph, PlainGossip(), Never(), initial=start, steps=steps, **options)


def initial(topology: Topology, values: int, seed: int) -> Array:
    return stream(seed, "initial").normal(size=(topology.n, values))


def networks(topology: Topology, seed: int) -> st.SearchStrategy[Network]:
    links = st.sampled_from([0.0, 0.2, 1.0]).map(Link)
    return st.builds(
        lambda link, jitter: Network(topology, link, seed, jitter), links, st.floats(0, 1)
    )


@examples(20)
@given(st.data(), graphs(7), st.integers(1, 9), st.integers(1, 5), st.integers(0, 99))
def test_everyone_gets_the_weighted_mean(
    data: st.DataObject, graph: Topology, values: int, chunk: int, seed: int
) -> None:
    weights = data.draw(st.lists(st.floats(0.1, 10), min_size=graph.n, max_size=graph.n))
    start = initial(graph, values, seed)
    c = merged(
        graph,
        start,
        steps=2,
        seed=seed,
        network=data.draw(networks(graph, seed)),
        limits=replace(PATIENT, chunk=chunk),
        faults=data.draw(fault_scripts(graph.n, 15.0)),
        weights=weights,
    )
    c.run(300.0)
    assert c.finished()
    expected = np.average(start, axis=0, weights=weights)
    for reduction in c.merges.values():
        np.testing.assert_allclose(reduction.result, expected, rtol=0, atol=1e-13)
        np.testing.assert_array_equal(reduction.result, c.merges[0].result)
        assert reduction.among == tuple(range(graph.n))


@examples(20)
@given(st.data(), graphs(6), st.integers(1, 9), st.integers(0, 99))
def test_no_exchange_is_open_when_the_merge_begins(
    data: st.DataObject, graph: Topology, values: int, seed: int
) -> None:
    graph = graph.with_rates([min(rate, 2.0) for rate in graph.rates])
    start = initial(graph, values, seed)
    c = cluster(
        graph,
        PlainGossip(),
        Poisson(),
        initial=start,
        steps=6,
        learner=no_step,
        seed=seed,
        network=data.draw(networks(graph, seed)),
        limits=PATIENT,
        faults=data.draw(fault_scripts(graph.n, 15.0)),
    )
    c.run(300.0)
    assert c.finished()
    for reduction in c.merges.values():
        np.testing.assert_allclose(reduction.result, start.mean(axis=0), rtol=0, atol=1e-13)


@examples(30)
@given(st.data(), graphs(7), st.integers(1, 7), st.integers(0, 99))
def test_the_merge_finishes_with_any_deaths(
    data: st.DataObject, graph: Topology, values: int, seed: int
) -> None:
    start = initial(graph, values, seed)
    c = merged(
        graph,
        start,
        seed=seed,
        network=data.draw(networks(graph, seed)),
        faults=data.draw(fault_scripts(graph.n, 12.0, deaths=True, most=6)),
        paces=[Pace(data.draw(st.floats(0.1, 5))) for _ in range(graph.n)],
    )
    c.run(15.0 + 60.0 + 30.0 * graph.n)
    assert c.finished(), {me: (r.dead, r.closed) for me, r in c.merges.items()}
    check_views(c, start)
    assert all(why == "killed" or "merged without it" in why for why in c.down.values())


@examples(30)
@given(st.data(), graphs(7), st.integers(1, 7), st.integers(0, 99))
def test_all_workers_alive_have_one_result(
    data: st.DataObject, graph: Topology, values: int, seed: int
) -> None:
    """Any worker may die at any time, also while the result is sent. No worker counts as dead by
    mistake."""
    deaths = st.builds(kill, st.integers(0, graph.n - 1), st.floats(0, 15))
    loss = st.builds(lose, st.floats(0, 0.2), st.floats(0, 5), st.floats(0, 10))
    c = merged(
        graph,
        values=values,
        seed=seed,
        network=data.draw(networks(graph, seed)),
        limits=replace(MORTAL, dead_s=12.0),
        faults=data.draw(st.lists(deaths, max_size=3)) + data.draw(st.lists(loss, max_size=1)),
    )
    c.run(300.0 + 60.0 * graph.n)
    assert c.finished()
    assert {*c.down.values()} <= {"killed"}
    check_views(c, initial(graph, values, seed))
    assert len({c.merges[me].among for me in c.alive}) <= 1


@pytest.mark.parametrize("at_s", [4.5, 4.6, 4.7, 4.8])
def test_an_existing_result_is_the_only_one(at_s: float) -> None:
    """Worker 1 dies while it forwards the result to worker 2. The others have the whole result
    before they notice the death."""
    graph = family("ring", 4)
    c = merged(graph, values=20, network=Network(graph, Link(0.2)), faults=[kill(1, at_s)])
    c.run(at_s + 3.0)
    assert [c.merges[me].result is not None for me in (0, 2, 3)] == [True, False, True]
    c.run(60.0)
    assert c.finished()
    assert {c.merges[me].among for me in c.alive} == {(0, 1, 2, 3)}
    check_views(c, initial(graph, 20, 0))


def check_views(c: Cluster, start: Array) -> None:
    """There is one result for each set of merged workers, and it is their mean."""
    for me in c.alive:
        reduction = c.merges[me]
        assert me in reduction.among
        expected = start[list(reduction.among)].mean(axis=0)
        np.testing.assert_allclose(reduction.result, expected, rtol=0, atol=1e-13)
    results = {(r.among, r.result.tobytes()) for me, r in c.merges.items() if me in c.alive}
    assert len(results) == len({among for among, _ in results})


@examples(20)
@given(st.data(), graphs(8), st.integers(0, 99))
def test_workers_that_died_before_the_merge_are_left_out(
    data: st.DataObject, graph: Topology, seed: int
) -> None:
    dead = data.draw(st.sets(st.integers(0, graph.n - 1), max_size=graph.n - 1))
    start = initial(graph, 5, seed)
    c = merged(
        graph,
        start,
        steps=20,
        faults=[kill(worker, 1.0) for worker in dead],
        network=Network(graph, Link(0.1)),
    )
    c.run(60.0 + 10.0 * graph.n)
    assert c.finished()
    living = tuple(worker for worker in range(graph.n) if worker not in dead)
    assert {c.merges[me].among for me in living} == {living}
    check_views(c, start)


def test_all_workers_alive_are_merged_if_deaths_cut_the_graph() -> None:
    c = merged(family("line", 7), steps=10, faults=[kill(1, 1.0), kill(4, 2.0)])
    c.run(200.0)
    assert c.finished()
    assert {c.merges[me].among for me in c.alive} == {(0, 2, 3, 5, 6)}


def test_a_root_that_is_no_neighbour_can_die() -> None:
    """On the path 0–1–2–3 worker 1 dies. So 2 becomes a child of 0 without an edge."""
    c = merged(
        family("line", 4),
        steps=10,
        faults=[kill(1, 1.0), kill(0, 20.0)],
        paces=[Pace(1.0), Pace(1.0), Pace(1.0), Pace(4.0)],
    )
    c.run(200.0)
    assert c.finished()
    assert {c.merges[me].among for me in c.alive} == {(2, 3)}


def test_a_slow_worker_beyond_a_cut_is_waited_for() -> None:
    c = merged(
        family("line", 4),
        steps=5,
        faults=[kill(1, 1.0)],
        paces=[Pace(1.0), Pace(1.0), Pace(20.0), Pace(20.0)],
    )
    c.run(300.0)
    assert c.finished()
    assert {c.merges[me].among for me in c.alive} == {(0, 2, 3)}


@dataclass
class CloseGetsLost(Network):
    """The last message of the root does not reach worker 1."""

    def arrivals(self, packet: Packet, now_s: float) -> list[float]:
        message = packet.message
        lost = isinstance(message, m.Close) and (message.src, message.dst) == (0, 1)
        return [] if lost else super().arrivals(packet, now_s)


def test_another_merge_may_come_long_after_the_first() -> None:
    """Meanwhile there is no message from workers that are neighbours only in the tree."""
    c = merged(family("line", 4), steps=10, faults=[kill(1, 1.0)])
    c.run(60.0)
    assert c.finished()
    c.run(100.0, until=lambda c: False)
    second = {}

    def merge_again(worker: Worker) -> None:
        second[worker.me] = worker.reduce(1, np.full(5, float(worker.me)), 1.0, c.now_s)

    for me in c.alive:
        c.at(100.0 + 10 * (me == 2), lambda me=me: c._act_if_alive(c.workers[me], merge_again))
    c.run(130.0, until=lambda c: False)
    assert not c.down.keys() - {1}
    assert {(r.among, *r.result) for r in second.values()} == {((0, 2, 3), *[5 / 3] * 5)}


def test_a_closed_worker_tells_those_that_missed_it() -> None:
    """Worker 1 does not learn that the merge is closed, and becomes the root when the root dies."""
    graph = family("complete", 3)
    c = merged(graph, network=CloseGetsLost(graph), faults=[kill(0, 4.0)])
    c.run(4.0)
    assert [c.merges[me].closed for me in range(3)] == [True, False, True]
    c.run(30.0)
    assert c.finished()
    assert c.merges[1].among == c.merges[2].among == (0, 1, 2)


def test_an_excluded_worker_cannot_exclude_others() -> None:
    """Worker 2 was isolated and counts its neighbours as dead, and they count it as dead."""
    c = merged(
        family("ring", 4),
        steps=5,
        faults=[cut(1, 2, 2.0, 12.0), cut(2, 3, 2.0, 12.0)],
        paces=[Pace(1.0), Pace(1.0), Pace(4.0), Pace(10.0)],
    )
    c.run(200.0)
    assert c.finished()
    assert c.down == {}
    assert {merge.among for merge in c.merges.values()} == {(0, 1, 2, 3)}


def test_a_worker_declared_dead_fails() -> None:
    c = merged(family("ring", 4), steps=5, faults=[pause(2, 2.0, 40.0)])
    c.run(35.0)
    assert [c.merges[me].among for me in (0, 1, 3)] == [(0, 1, 3)] * 3
    c.run(60.0)
    assert list(c.down) == [2]
    assert "peers merged without it" in c.down[2]
    assert isinstance(c.workers[2].context.fatal, DeclaredDead)


def test_a_worker_that_slept_does_not_declare_the_others_dead() -> None:
    c = cluster(
        family("ring", 4),
        PlainGossip(),
        Poisson(),
        merge=False,
        faults=[pause(1, 2.0, 10.0)],
        limits=replace(MORTAL, dead_s=20.0),
    )
    c.workers[1].context.limits = MORTAL  # it alone would be so impatient
    c.run(30.0)
    assert {peer.state for peer in c.workers[1].peers.values()} == {"alive"}
    assert {peer.state for peer in c.workers[0].peers.values()} == {"alive"}


def test_two_separated_workers_keep_their_own_results() -> None:
    start = np.array([[1.0, 2.0], [3.0, 5.0]])
    c = merged(family("line", 2), start, steps=5, faults=[cut(0, 1, 2.0)])
    c.run(60.0)
    assert c.finished()
    check_views(c, start)
    assert [c.merges[me].among for me in (0, 1)] == [(0,), (1,)]


@pytest.mark.parametrize("n", [1, 2])
def test_the_smallest_runs(n: int) -> None:
    start = initial(family("line", n), 7, 0)
    c = cluster(
        family("line", n),
        Acid(),
        Never(),
        initial=start,
        steps=2,
        learner=no_step,
        weights=[3.0, 1.0][:n],
    )
    c.run(10.0)
    assert c.finished()
    expected = np.average(start, axis=0, weights=[3.0, 1.0][:n])
    for me in range(n):
        np.testing.assert_allclose(c.merges[me].result, expected, rtol=1e-14)


def test_a_diverged_worker_is_not_merged() -> None:
    def learner(worker: Worker) -> None:
        if worker.me == 1:
            worker.slots.array[0, 3] = np.inf

    c = merged(family("ring", 3), steps=2, learner=learner)
    c.run(60.0)
    assert c.finished()
    assert "training has diverged" in c.down[1]
    assert isinstance(c.workers[1].context.fatal, RuntimeFault)
    assert c.merges[0].among == (0, 2)
    assert np.isfinite(c.merges[0].result).all()


@examples(20)
@given(graphs(8), st.data())
def test_the_tree_spans_all_workers_alive_and_prefers_edges(
    graph: Topology, data: st.DataObject
) -> None:
    dead = frozenset(data.draw(st.sets(st.integers(0, graph.n - 1), max_size=graph.n - 1)))
    parents = spanning_tree(graph, dead)
    assert set(parents) == set(range(graph.n)) - dead
    root = min(parents)
    joins = [w for w, p in parents.items() if p is not None and p not in graph.neighbours(w)]
    assert all(parents[worker] == root for worker in joins)
    for worker in parents:
        seen = []
        while worker is not None:
            assert worker not in seen
            seen.append(worker)
            worker = parents[worker]
        assert seen[-1] == root
    if not dead:
        assert not joins


@examples(30)
@given(st.data(), graphs(6), st.integers(0, 99))
def test_a_model_of_weight_0_is_left_out(data: st.DataObject, graph: Topology, seed: int) -> None:
    weights = data.draw(
        st.lists(st.sampled_from([0.0, 0.0, 1.0, 3.0]), min_size=graph.n, max_size=graph.n).filter(
            any
        )
    )
    start = initial(graph, 5, seed)
    c = merged(graph, start, steps=1, weights=weights).run(60.0)
    assert c.finished()
    expected = np.average(start, axis=0, weights=weights)
    for reduction in c.merges.values():
        np.testing.assert_allclose(reduction.result, expected, rtol=0, atol=1e-13)


@pytest.mark.parametrize("graph", [family("line", 1), family("line", 3), family("ring", 5)])
def test_all_workers_learn_that_all_weights_are_0(graph: Topology) -> None:
    c = merged(graph, steps=1, weights=[0.0] * graph.n).run(60.0)
    assert set(c.down) == set(range(graph.n))
    assert all("every worker has the weight 0" in why for why in c.down.values())
    assert c.now_s < 5.0  # no worker has to count as dead for it


@pytest.mark.parametrize("weight", [-1.0, np.nan, np.inf, 1e300])
def test_an_invalid_weight_is_refused(weight: float) -> None:
    c = merged(family("line", 2), steps=1, weights=[weight, 1.0]).run(60.0)
    assert "weight in a merge" in c.down[0]
    assert c.merges[1].among == (1,)


def test_a_worker_with_only_slow_edges_is_a_leaf_of_all_trees() -> None:
    trees = spanning_trees(family("complete", 4), slow={(0, 1), (0, 2), (0, 3)})
    assert sorted(tree[0] for tree in trees) == [1, 2, 3]
    assert not any(0 in tree.values() for tree in trees)
