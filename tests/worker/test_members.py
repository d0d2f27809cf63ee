"""Every worker knows the members, the default graph heals, and a run can grow."""

from typing import Any

import networkx as nx
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent import testing
from decent.dynamics import PlainGossip
from decent.observe.audit.balance import audit
from decent.observe.audit.render import summarise
from decent.schedule import Everyone, Poisson
from decent.testing import Cluster, Fault, Limits, Network
from decent.topology import Link, family
from decent.worker import Worker
from decent.worker.wire import messages as m

from .common import examples
from .swarm import Scripts, graph_of
from .test_gossip import gossip, learn, models, spread, step_of

DEAD_S = 6.0
LIMITS = Limits(chunk=256, start_s=20.0, silent_s=2.0, dead_s=DEAD_S, gossip_piece=1, alone=True)
VALUES = 256


def swarm(n: int, steps: int | None, *faults: Fault, graph: str = "", **options: Any) -> Cluster:
    """Return gossiping workers on the default graph, or on the named `graph`."""
    topology = family(graph or "circulant", n).with_models_per_worker(2.0)
    usual = {"limits": LIMITS, "values": VALUES, "shares_progress": True}
    return gossip(topology, steps, faults=faults, heals=not graph, places=n + 8, **usual | options)


def assert_all_know_the_living(c: Cluster) -> None:
    for me in c.alive:
        known = {worker for worker, _ in c.workers[me].run_progress.live_peer_reports()}
        assert known | {me} == {*c.alive}


def assert_one_model(c: Cluster) -> None:
    assert c.finished()
    assert {*c.down.values()} <= {"killed"}
    assert {c.merges[me].among for me in c.alive} == {tuple(sorted(c.alive))}
    assert len({c.merges[me].result.tobytes() for me in c.alive}) == 1


@examples(8)
@given(
    graph=st.sampled_from(["", "", "", "ring", "star", "tree", "exponential"]),
    n=st.integers(3, 10),
    batch=st.sampled_from([6, 32, 64]),
    speeds=st.lists(st.floats(1, 8), min_size=1, max_size=5),
    events=st.lists(st.tuples(st.floats(2, 12), st.integers(0, 13)), max_size=6),
    survivor=st.integers(0, 2),
)
def test_the_parts_cover_each_batch_once_and_the_survivors_end_with_one_model(
    graph: str,
    n: int,
    batch: int,
    speeds: list[float],
    events: list[tuple[float, int]],
    survivor: int,
) -> None:
    c = swarm(n, None, graph=graph, learner=None)
    # The steps last a second or more, so that the last ones come after all news.
    wholes_s = [(n + 4) * each / min(speeds) for each in speeds]
    scripts = Scripts(c, batch, 55, wholes_s)

    def change(me: int) -> None:
        if me not in c.alive:
            c.rejoin(me)
            scripts.start(me)
        elif me != survivor:
            c.kill(me)

    for at_s, me in events:
        c.at(at_s, lambda me=me: change(me % (n if graph else n + 4)))
    c.run(55 * max(wholes_s) + 300)  # the slowest worker may be left alone
    assert_one_model(c)
    first = next(
        step for step in range(55) if min(scripts.times_s[step], default=0) > 12 + 3 * DEAD_S
    )
    assert (scripts.taken[first + 10 :] == 1).all()


def test_a_worker_gets_new_neighbours_when_all_four_die() -> None:
    lost = family("circulant", 12).neighbours(0)
    c = swarm(12, 40, *(testing.kill(me, 3) for me in lost)).run(3 + 2 * DEAD_S)
    assert_all_know_the_living(c)
    graph = graph_of(c)
    assert nx.is_biconnected(graph)
    assert max(degree for _, degree in graph.degree) <= 4
    assert spread(c.run(35)) < 3
    assert_one_model(c.run(200))


@pytest.mark.parametrize("loss", [0.0, 0.15])
def test_a_run_grows_from_two_workers_and_outlives_them(loss: float) -> None:
    joins = [testing.rejoin(me, 3 + me // 4) for me in range(2, 10)]
    c = swarm(2, 50, *joins, testing.kill(0, 20), testing.kill(1, 21), testing.lose(loss)).run(45)
    assert_all_know_the_living(c)
    assert max(degree for _, degree in graph_of(c).degree) <= 4
    assert spread(c) < 3
    assert_one_model(c.run(200))


@pytest.mark.parametrize("fault", [testing.cut(0, 1, 2, 20), testing.pause(3, 2, DEAD_S - 1.5)])
def test_a_suspect_that_lives_stays_a_member(fault: Fault) -> None:
    c = swarm(8, 30, fault).run(200)
    assert {count for each in c.workers.values() for *_, count in each.context.stats.members} == {8}
    assert_one_model(c)


def test_a_named_graph_stays_and_says_that_it_fell_apart() -> None:
    c = swarm(8, 30, testing.kill(1, 2), testing.kill(3, 2), graph="ring").run(20)
    assert_all_know_the_living(c)
    assert {*map(frozenset, graph_of(c).edges)} <= {*map(frozenset, family("ring", 8).edges)}
    assert_one_model(c.run(200))
    assert c.workers[6].context.stats.groups == 2
    assert [me for me in c.alive if c.workers[me].context.stats.cut_off_steps] == [2]


@pytest.mark.parametrize(("graph", "schedule"), [("ring", Poisson()), ("exponential", Everyone(3))])
def test_the_graphs_of_other_methods_heal_too(graph: str, schedule: Any) -> None:
    faults = [testing.kill(1, 2), testing.kill(4, 2), testing.kill(5, 2), testing.rejoin(4, 20)]
    ledgers: dict[int, Any] = {}
    c = testing.cluster(
        family(graph, 9),
        PlainGossip(),
        schedule,
        steps=80,
        limits=LIMITS,
        heals=True,
        faults=faults,
        learner=lambda worker: None,
        ledgers=ledgers,
    )
    assert models(c.run(75)).std(0).max() < 1e-3
    assert_one_model(c.run(200))
    c.close()
    report = audit(ledgers)
    assert report.balanced, summarise(report)


def test_edges_that_change_between_living_workers_keep_the_sum() -> None:
    first = np.random.default_rng(0).normal(size=(7, VALUES))
    network = Network(family("circulant", 7), Link(0.3), jitter=0.3, loss=0.05)
    ledgers: dict[int, Any] = {}
    c = swarm(
        7,
        40,
        testing.rejoin(7, 2),
        initial=first,
        learner=lambda worker: None,
        network=network,
        ledgers=ledgers,
    )
    c.run(until=lambda c: 7 in c.workers and not c.workers[7].joining)
    expected = (first.sum(0) + c.workers[7].slots.array[0]) / 8
    assert_one_model(c.run(200))
    assert not {*map(frozenset, family("circulant", 7).edges)} <= {
        *map(frozenset, graph_of(c).edges)
    }
    np.testing.assert_allclose(models(c).mean(0), expected, atol=1e-5)
    c.close()
    report = audit(ledgers)
    assert report.balanced, summarise(report)


def test_a_grown_run_resumes_with_its_edges() -> None:
    c = swarm(3, 30, *(testing.rejoin(me, 2) for me in range(3, 8)), checkpoint_every=5).run(20)
    before = graph_of(c)
    assert c.resume_all()
    assert nx.utils.graphs_equal(graph_of(c.run(25)), before)
    assert_one_model(c.run(200))


@pytest.mark.parametrize("graph", ["", "complete"])
def test_a_download_goes_on_while_bytes_arrive(graph: str) -> None:
    network = Network(family("complete", 3), Link(0.02), uplink_bps=1200, header_bytes=0)
    c = swarm(3, 500, testing.rejoin(2, 1), graph=graph, network=network, values=48 * VALUES)
    assert c.run(1.5 * LIMITS.start_s).workers[2].joining
    c.run(400, until=lambda c: not c.workers[2].joining)
    assert not c.down
    assert not c.workers[2].joining


def test_a_memo_reaches_a_distant_member() -> None:
    c = swarm(8, 20, graph="ring")
    for worker in c.workers.values():
        worker.run_progress.training = m.Training(20, part=m.Part())
    c.run(3).workers[0].memos.send([4], 7, b"result")
    c.run(4)
    assert [c.workers[me].memos.take() for me in (3, 4, 5)] == [[], [(0, 7, b"result")], []]


def test_a_newcomer_with_another_model_ends_only_itself() -> None:
    c = swarm(6, 20, testing.rejoin(6, 3)).run(3)
    c.workers[6].membership.identity["layout of the model"] = "another"
    c.run(200)
    assert [*c.down] == [6]
    assert "layout of the model" in c.down[6]
    assert all(6 not in c.workers[me].peers.members.entries for me in c.alive)


@pytest.mark.parametrize(
    ("n", "first", "last", "factor"),
    [(8, 0, 40, 100), (8, 10, 40, 30), (3, 5, 8, 1000), (2, 0, 40, 100)],
)
def test_far_too_large_steps_do_not_reach_the_others(
    n: int, first: int, last: int, factor: float
) -> None:
    def learn_badly(worker: Worker) -> None:
        learn(worker)
        step = worker.context.clock.steps
        if worker.me == 1 and first <= step < last:
            worker.slots.array[0] += factor * step_of(1, 1000 + step, VALUES)

    good, bad = (swarm(n, 40, learner=each).run(200) for each in (learn, learn_badly))
    assert np.std(bad.merges[0].result - good.merges[0].result) < 0.06
    assert [me for me in bad.alive if bad.workers[me].context.stats.left_out] == [1]
    assert bad.workers[1].method.is_left_out == (last == 40)
    assert not any(each.context.stats.left_out for each in good.workers.values())


@pytest.mark.parametrize(
    "rate",
    [
        lambda me, step: step**2 / 100,
        lambda me, step: 20 if step > 9 else 1,
        lambda me, step: me > 0,
    ],
    ids=["warm-up", "jump", "one frozen"],
)
def test_steps_that_most_workers_make_are_no_outliers(rate: Any) -> None:
    def learn_at_rate(worker: Worker) -> None:
        step = worker.context.clock.steps
        worker.slots.array[0] += rate(worker.me, step) * step_of(worker.me, step, VALUES)

    c = swarm(6, 25, learner=learn_at_rate).run(200)
    assert not any(each.context.stats.left_out for each in c.workers.values())


def test_spares_follow_the_model_and_do_not_keep_the_others_apart() -> None:
    c = swarm(12, None, learner=None)
    Scripts(c, 3, 40, [3.0, 30.0, 30.0, 30.0])
    c.run(until=lambda c: c.workers[0].run_progress.step == 38)
    training = {*range(12)} - c.workers[5].peers.members.spares
    assert len(training) == 3
    assert nx.is_connected(graph_of(c).subgraph(training))
    assert models(c).std(0).mean() < 0.002
    assert_one_model(c.run(1000))


def test_nothing_is_sent_again_on_a_slow_link_that_loses_nothing() -> None:
    sent = []

    class Watched(Network):
        def arrivals(self, packet: m.Packet, now_s: float) -> list[float]:
            sent.extend([packet.key] if packet.nbytes else [])
            return super().arrivals(packet, now_s)

    network = Watched(family("circulant", 6), Link(0.02), uplink_bps=500, header_bytes=0)
    assert_one_model(swarm(6, 10, network=network, values=4 * VALUES).run(1000))
    assert len(sent) == len({*sent})


def test_workers_that_all_restart_from_their_checkpoints_find_each_other() -> None:
    c = swarm(6, 20, *(testing.rejoin(me, 8) for me in range(6)), checkpoint_every=3).run(12)
    assert all(each.ready for each in c.workers.values())
    assert_one_model(c.run(100))


def test_a_crowd_of_newcomers_passes_the_model_on() -> None:
    network = Network(family("complete", 2), Link(0.02), uplink_bps=5000, header_bytes=0)
    joins = [testing.rejoin(me, 1) for me in range(1, 10)]
    c = swarm(2, 500, *joins, testing.kill(0, 45), network=network, values=16 * VALUES, absent=[1])
    c.run(2).run(200, until=lambda c: not any(each.joining for each in c.workers.values()))
    assert c.alive == [*range(1, 10)]
    assert c.now_s < 200


@pytest.mark.parametrize("code", ["dense", "sparse"])
@pytest.mark.parametrize("tails", [1, 3, 100])
def test_a_new_edge_does_not_disturb_models_that_are_very_close(code: str, tails: float) -> None:
    random = np.random.default_rng(0)
    first = 0.05 * random.standard_t(tails, 1024) + 1e-5 * random.normal(size=(6, 1024))
    c = swarm(6, 15, testing.kill(0, 1), code=code, initial=first, learner=lambda worker: None)
    c.run(14, until=lambda c: models(c).std(0).mean() > 2e-5)
    assert c.now_s == 14
    assert len(graph_of(c).edges) == 10
    assert all(edge.model.is_settled for edge in c.workers[1].exchanges.edges.values())
