"""Means over all workers during a run: no worker waits for them, and nothing is lost."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.dynamics import Acid, Diloco, PlainGossip
from decent.observe.audit.balance import audit
from decent.schedule import Everyone, Poisson
from decent.testing import Limits, Network, Pace, cluster, cut, fault_scripts, graphs, kill, rejoin
from decent.topology import Link, family
from decent.worker import Packet, Worker
from decent.worker.codes import codecs
from decent.worker.means.intervals import MERGE_ERROR
from decent.worker.means.reduction import FIRST_MEAN
from decent.worker.wire import messages as m

from .common import examples
from .ledgers import Ledgers, as_written, learner

RING = family("ring", 6, rate=0.5)
QUICK = Limits(chunk=2, window=2, silent_s=1.5, dead_s=4.0, start_s=20.0, alone=True)


def taken(c: Any) -> list[int]:
    """Return how many means each worker has applied."""
    return [worker.context.stats.means for worker in c.workers.values()]


@pytest.mark.parametrize("dynamics", [PlainGossip(), Acid()])
def test_without_steps_one_mean_is_enough(dynamics: Any) -> None:
    c = cluster(family("complete", 5), dynamics, Everyone(3.0), 7, merge=False)
    start = c.total()
    c.run(2.9)
    assert np.ptp([worker.slots.array[0] for worker in c.workers.values()], axis=0).min() > 0.01
    c.run(4.0)
    for worker in c.workers.values():
        np.testing.assert_allclose(worker.slots.array[0], start[0] / 5, atol=1e-12)
    np.testing.assert_allclose(c.total(), start, atol=1e-12)


@pytest.mark.parametrize("codec", ["fp32", "bf16", "fp16", "int8", "topk"])
@pytest.mark.parametrize("name", ["complete", "line"])
def test_rounding_changes_neither_the_sum_nor_the_agreement(codec: str, name: str) -> None:
    """A worker keeps what is rounded off of its own values, so they differ by that after a mean."""
    ledgers: Ledgers = {}
    graph = family(name, 5)
    c = cluster(
        graph, PlainGossip(), Everyone(3.0), 600, merge=False, limits=Limits(chunk=100),
        codec=codecs.get(codec), ledgers=ledgers,
    )  # fmt: skip
    start = c.total()
    c.run(4.0)
    assert taken(c) == [1] * 5
    np.testing.assert_allclose(c.total(), start, atol=1e-11)
    for worker in c.workers.values():
        np.testing.assert_allclose(worker.slots.array[0], start[0] / 5, atol=0.1)
        assert worker.context.stats.bytes_sent < 600 * 8 * 2
    c.close()
    assert audit(as_written(ledgers)).balanced


@pytest.mark.long(unless=["0.01-2-25.0"])
@pytest.mark.parametrize(
    ("latency_s", "value_bytes", "settled_s"), [(0.01, 2, 25.0), (1.0, 1, 100.0)]
)
def test_slow_links_get_8_bits(latency_s: float, value_bytes: int, settled_s: float) -> None:
    """These are for differences to the mean before, which are small. So little is lost."""
    graph = family("complete", 3)
    limits = Limits(chunk=1000, beat_s=4.0, silent_s=20.0, dead_s=60.0)
    c = cluster(
        graph, PlainGossip(), Everyone(3.0), 4000, merge=False, limits=limits,
        codec=codecs.get("int8"), network=Network(graph, Link(latency_s)),
    )  # fmt: skip
    counts = []
    for end_s in (settled_s, 3 * settled_s):
        c.run(end_s)
        counts.append(
            (sum(each.context.stats.bytes_sent for each in c.workers.values()), sum(taken(c)))
        )
    (sent, means), (sent_later, means_later) = counts
    per_mean = (sent_later - sent) / (means_later - means)
    assert per_mean == pytest.approx(4 / 3 * 4000 * value_bytes, rel=0.1)
    models = [each.slots.array[0] for each in c.workers.values()]
    assert np.ptp(models, axis=0).max() < 0.01


def walk_to_the_merge(
    name: str = "complete", codec: str = "int8", stride: float = 1e-3, **options: Any
) -> tuple[float, float]:
    """Let five workers make random steps of this size, average and merge. Check the audit.

    Return the bytes that the merge has sent for each value, and its error relative to the model.
    """
    graph = family(name, 5)
    random = np.random.default_rng(0)
    values = 3 * 512

    def step(worker: Worker) -> None:
        worker.slots.array[0] += stride * random.normal(size=values)

    ledgers: Ledgers = {}
    c = cluster(
        graph, Diloco(momentum=0.5), Everyone(10.0), steps=40, learner=step, ledgers=ledgers,
        initial=np.tile(random.normal(size=values), (5, 1)), codec=codecs.get(codec),
        limits=replace(QUICK, chunk=512, beat_s=1.0, silent_s=2.5),
        network=Network(graph, Link(0.05)), **options,
    )  # fmt: skip
    sent = {}
    arrivals = c.network.arrivals

    def count(packet: Packet, now_s: float) -> Any:
        if isinstance(packet.message, m.Partial | m.Averaged) and packet.message.round == 0:
            sent[packet.key] = packet.nbytes
        return arrivals(packet, now_s)

    c.network.arrivals = count  # type: ignore[method-assign]
    c.run(500.0)
    assert c.finished()
    merges = [c.merges[me] for me in c.alive]
    for merge in merges:
        np.testing.assert_array_equal(merge.result, merges[0].result)
    exact = np.average([each.vector for each in merges], 0, [each.weight for each in merges])
    c.close()
    report = audit(as_written(ledgers))
    assert report.balanced, report.findings[:3]
    error = np.linalg.norm(merges[0].result - exact) / np.linalg.norm(exact)
    return sum(sent.values()) / len(sent) / 512, float(error)


@pytest.mark.long(unless=["options1"])
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"name": "line"},
        {"paces": [Pace(1.0), Pace(1.01), Pace(1.3), Pace(2.0), Pace(3.0)]},
        {"weights": [1.0, 1e-6, 3.0, 500.0, 0.1]},
        {"faults": [kill(2, 9.0)]},
        {"faults": [kill(2, 9.0), rejoin(2, 20.0)]},
    ],
)
def test_the_merge_sends_differences_in_8_bits(options: dict[str, Any]) -> None:
    value_bytes, error = walk_to_the_merge(**options)
    assert value_bytes == pytest.approx(1, rel=0.05)
    assert 0 < error < 1e-4


@pytest.mark.long(unless=["options1"])
@pytest.mark.parametrize(
    "options",
    [
        {"codec": "exact"},
        {"codec": "fp16"},
        {"near": True},
    ],
)
def test_the_merge_is_exact_without_a_common_mean(options: dict[str, Any]) -> None:
    value_bytes, error = walk_to_the_merge(**options)
    assert value_bytes == 8
    assert error < 1e-14


def test_the_merge_has_16_bits_if_a_worker_returns_after_the_last_mean() -> None:
    faults = [kill(2, 36.0), rejoin(2, 38.5)]
    value_bytes, error = walk_to_the_merge(faults=faults, paces=[Pace(1.0)] * 5)
    assert value_bytes == 2
    assert error < np.finfo(np.float16).eps


@pytest.mark.parametrize("stride", [0.01, 0.1, 100.0])
def test_large_differences_do_not_make_the_merge_rough(stride: float) -> None:
    _, error = walk_to_the_merge(stride=stride)
    assert error < 2 * MERGE_ERROR


def test_training_continues_during_a_mean() -> None:
    """A mean takes four steps over these links, and the slowest worker determines their rate."""
    ledgers: Ledgers = {}
    paces = [Pace(1.0)] * 5 + [Pace(2.0)]
    c = cluster(
        RING, PlainGossip(), Everyone(5.0, Poisson()), 4, steps=60, learner=learner(0), paces=paces,
        network=Network(RING, Link(0.5)), ledgers=ledgers,
    )  # fmt: skip
    c.run(60.5)
    assert [worker.context.clock.steps for worker in c.workers.values()] == [60] * 5 + [30]
    assert min(taken(c)) >= 4
    c.run(500.0)
    assert c.finished()
    assert min(taken(c)) >= 8
    assert all(worker.context.stats.shared_steps > 20 for worker in c.workers.values())
    report = audit(as_written(ledgers))
    assert report.balanced, report.findings[:2]
    assert report.off < report.bound


def test_a_slow_worker_does_not_delay_the_others() -> None:
    paces = [Pace(1.0)] * 5 + [Pace(7.0)]
    c = cluster(RING, PlainGossip(), Everyone(5.0), 4, steps=60, learner=learner(0), paces=paces)
    c.run(60.5)
    assert [worker.context.clock.steps for worker in c.workers.values()] == [60] * 5 + [8]
    assert taken(c) == [12] * 6


@pytest.mark.long(unless=["complete"])
@pytest.mark.parametrize("family_name", ["complete", "hypercube"])
def test_all_workers_send_about_as_much(family_name: str) -> None:
    """With one tree, its root would send the mean to all workers."""
    graph = family(family_name, 8)
    limits = Limits(chunk=4)
    c = cluster(graph, PlainGossip(), Everyone(5.0), 256, merge=False, limits=limits)
    c.run(9.0)
    assert taken(c) == [1] * 8
    models = [worker.context.stats.bytes_sent / (8 * 256) for worker in c.workers.values()]
    assert max(models) <= 2.5


def test_the_outer_step_follows_the_mean() -> None:
    """Workers that take no steps have the same parameters after each mean, and the same anchor."""
    graph = family("complete", 3)
    network = Network(graph, Link(0.3))
    method = Diloco(every=2.0, lr=0.7, momentum=0.5)
    c = cluster(graph, method, Everyone(4.0), 5, merge=False, network=network)
    start = np.stack([worker.slots.in_original_basis() for worker in c.workers.values()])
    c.run(11.0)
    assert taken(c) == [2] * 3
    state = start.copy()
    for _ in range(2):
        state[:, 0] = state[:, 0].mean(0)
        state = np.einsum("st,wtd->wsd", method.system(1.0, 1.0).outer, state)
    found = np.stack([worker.slots.in_original_basis() for worker in c.workers.values()])
    np.testing.assert_allclose(found, state, atol=1e-12)


def test_a_dead_worker_is_left_out_of_the_mean() -> None:
    c = cluster(
        RING, PlainGossip(), Everyone(5.0), 4, steps=40, learner=learner(0), limits=QUICK,
        faults=[kill(2, 9.0), kill(4, 10.2)],
    )  # fmt: skip
    c.run(200.0)
    assert c.finished()
    assert all(c.merges[me].among == (0, 1, 3, 5) for me in c.alive)
    assert min(taken(c)[me] for me in c.alive) >= 5


def test_a_restarted_worker_takes_part_in_later_means() -> None:
    c = cluster(
        RING, PlainGossip(), Everyone(5.0), 4, steps=60, learner=learner(0), limits=QUICK,
        network=Network(RING, Link(0.3)), faults=[kill(2, 9.0), rejoin(2, 22.5)],
    )  # fmt: skip
    c.run(300.0)
    assert c.finished()
    assert c.merges[0].among == (0, 1, 2, 3, 4, 5)
    assert c.workers[2].context.stats.means >= 3


@examples(10)
@given(
    st.data(),
    st.sampled_from([PlainGossip(), Acid(), Diloco()]),
    st.booleans(),
    st.sampled_from(["exact", "int8"]),
)
def test_all_workers_reach_the_merge_with_any_faults(
    data: st.DataObject, dynamics: Any, between: bool, codec: str
) -> None:
    graph = data.draw(graphs(5))
    graph = graph.with_rates([min(rate, 2.0) for rate in graph.rates])
    seed = data.draw(st.integers(0, 1000))
    network = Network(graph, Link(data.draw(st.sampled_from([0.0, 0.3, 2.0]))), seed, jitter=0.5)
    ledgers: Ledgers = {}
    c = cluster(
        graph, dynamics, Everyone(3.0, Poisson() if between else "never"), 5, steps=20,
        learner=learner(seed), network=network, limits=QUICK, seed=seed, ledgers=ledgers,
        faults=data.draw(fault_scripts(graph.n, 20.0, deaths=True)), codec=codecs.get(codec),
    )  # fmt: skip
    c.run(300.0)
    assert c.finished()
    c.close()
    report = audit(as_written(ledgers))
    assert report.balanced, report.findings[:3]


@examples(6)
@given(st.integers(0, 4), st.floats(40.0, 41.5))
def test_a_worker_may_die_during_a_rounded_merge(victim: int, at_s: float) -> None:
    walk_to_the_merge(faults=[kill(victim, at_s)])


def test_means_go_on_if_every_worker_has_restarted() -> None:
    """None of them knows which mean is next."""
    pair = family("line", 2)
    faults = [kill(0, 6.0), rejoin(0, 6.5), kill(1, 8.0), rejoin(1, 8.5)]
    c = cluster(
        pair, PlainGossip(), Everyone(5.0), 4, steps=60, learner=learner(0), limits=QUICK,
        faults=faults,
    )  # fmt: skip
    c.run(300.0)
    assert c.finished()
    assert min(worker.context.stats.means for worker in c.workers.values()) >= 5


def test_a_message_about_a_distant_mean_needs_no_memory() -> None:
    c = cluster(RING, PlainGossip(), Everyone(5.0), 4, merge=False)
    c.run(7.0)
    fields: dict[str, Any] = {"src": 1, "dst": 0, "epoch": 0, "cut": 0, "dead": ()}
    for ahead in (1 << 49, 1 << 51):
        c.workers[0].receive(Packet(m.Ready(round=FIRST_MEAN + ahead, **fields)), 7.0)
    assert c.workers[0].means.begun == (1 << 49) + 1


def test_a_cut_edge_does_not_block_a_mean() -> None:
    c = cluster(
        RING, PlainGossip(), Everyone(5.0), 4, steps=60, learner=learner(0), limits=QUICK,
        faults=[cut(0, 1, 3.0, 20.0)],
    )  # fmt: skip
    c.run(300.0)
    assert c.finished()
    assert min(taken(c)) >= 6
