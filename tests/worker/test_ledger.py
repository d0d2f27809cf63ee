"""The projections of a state onto a few random directions, and how steps change them."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.dynamics import Acid, Array, Dadao, PlainGossip
from decent.observe.audit.balance import audit
from decent.schedule import Never, Poisson
from decent.testing import Cluster, Network
from decent.topology import family
from decent.worker import Driver, Ledger, RunSettings, Worker
from decent.worker.ledger.entries import Balance, Closed, Entry, ExchangeEntry, MergeEntry, Opened
from decent.worker.ledger.probes import PROBES, WIDTH, RandomProjections, StepMeter, audited_chunks

from .common import examples


def vectors(probes: RandomProjections, chunk: int, size: int) -> Array:
    """Return the probes as vectors [PROBES, size]."""
    return np.array([probes(chunk, unit) for unit in np.eye(size)]).T


@pytest.mark.parametrize("size", [1, 5, WIDTH, WIDTH + 1, 3 * WIDTH - 1])
def test_a_probe_is_a_vector_of_signs(size: int) -> None:
    probes = RandomProjections(1)
    p = vectors(probes, 0, size)
    assert p.shape == (PROBES, size)
    assert set(np.unique(p)) <= {-1.0, 1.0}
    v = np.random.default_rng(0).normal(size=size)
    np.testing.assert_allclose(probes(0, v), p @ v, atol=1e-12)
    np.testing.assert_array_equal(
        vectors(RandomProjections(1), 0, size), p
    )  # everyone draws the same
    here = v.copy()
    product = probes.projector_for(0, here)
    here *= 2.0
    np.testing.assert_allclose(product(), 2 * (p @ v), atol=1e-12)
    if size > 5:
        assert not np.array_equal(vectors(RandomProjections(2), 0, size), p)
        assert not np.array_equal(vectors(RandomProjections(1), 1, size), p)
        assert not np.array_equal(p[0], p[1])


def test_entries_are_independent_pair_by_pair() -> None:
    """Over many seeds E[p_k p_l] = 0 and E⟨p, v⟩² = ‖v‖², also across rows."""
    size, seeds = 2 * WIDTH, 400
    v = np.random.default_rng(0).normal(size=size)
    sums = np.array([RandomProjections(seed)(0, v) for seed in range(seeds)]).ravel()
    assert np.mean(sums**2) == pytest.approx(v @ v, rel=5 * np.sqrt(8 / sums.size))
    pair = np.zeros(size)
    pair[[3, WIDTH + 3]] = 1.0
    products = np.array([RandomProjections(seed)(0, pair)[0] for seed in range(seeds)])
    assert np.mean(products == 0) == pytest.approx(0.5, abs=5 * 0.5 / np.sqrt(seeds))


@pytest.mark.parametrize("size", [WIDTH, 131_072])
def test_single_precision_loses_a_few_eps_of_the_norm(size: int) -> None:
    for seed in range(10):
        v = np.random.default_rng(seed).normal(size=size).astype(np.float32)
        off = np.abs(
            RandomProjections(seed)(0, v) - RandomProjections(seed)(0, v.astype(np.float64))
        )
        assert off.max() < 8 * np.finfo(np.float32).eps * np.linalg.norm(v)


@examples(80)
@given(st.integers(1, 3_000_000), st.sampled_from([256, 1000, 131_072]), st.integers(0, 5))
def test_a_sixteenth_of_many_chunks_is_measured(values: int, chunk: int, seed: int) -> None:
    count = -(-values // chunk)
    assert audited_chunks(False, seed, values, chunk) is None
    assert audited_chunks(True, seed, values, chunk) == tuple(range(count))
    kept = audited_chunks("auto", seed, values, chunk)
    assert kept is not None
    assert kept == audited_chunks("auto", seed, values, chunk)
    assert {*kept} <= {*range(count)}
    assert len({*kept}) == -(-count // 16)


def test_a_step_meter_adds_up_changes() -> None:
    vector, totals = np.zeros(10), np.zeros((2, PROBES))
    probes = RandomProjections(0)
    strides = StepMeter(vector, 4, [0, 2], probes, totals)
    with strides:
        vector += 1.0
    vector += 5.0  # somebody else's
    with strides:
        vector[9] -= 3.0
        vector[4] -= 7.0  # not in account
    expected = [probes(0, np.ones(4)), probes(2, np.array([1.0, -2.0]))]
    np.testing.assert_allclose(totals, expected)
    strides.__exit__()  # a turn that never began
    strides.__enter__()
    vector += 1.0  # broken off, and taken up again
    with strides:
        vector -= 1.0
    np.testing.assert_allclose(totals, expected)


def test_entries_are_few_and_have_what_the_audit_needs() -> None:
    lines: list[Entry] = []
    graph = family("line", 2, rate=0.5)
    workers = [
        Worker(
            me, graph, Dadao(1.0, 5.0), Poisson(), Dadao(1.0, 5.0).initial(np.ones(50)),
            RunSettings(steps=40),
            Driver(ledger=Ledger(lines.append, 0, every=10) if me == 0 else None),
        )
        for me in (0, 1)
    ]  # fmt: skip

    def learner(worker: Worker) -> None:
        worker.slots.array[0] *= 0.9

    c = Cluster(workers, Network(graph), learner=learner).run(100.0)
    assert c.finished()
    events = [type(line) for line in lines]
    stats = workers[0].context.stats
    assert events[0] is Opened
    assert events[-3:] == [Balance, MergeEntry, Closed]
    assert events.count(ExchangeEntry) == stats.completed + stats.answered
    assert [line.step for line in lines if isinstance(line, Balance)] == [10, 20, 30, 40, 40]
    exchange = next(line for line in lines if isinstance(line, ExchangeEntry))
    assert exchange.chunks == [0]
    assert np.shape(exchange.moved) == (1, PROBES)
    assert len(exchange.mix) == 6
    workers[0].close(200.0)
    assert len(lines) == len(events)  # closed is closed


@pytest.mark.parametrize("factor", [1e6, 1e13, 1e17])
def test_small_steps_balance_long_after_a_huge_one_was_undone(factor: float) -> None:
    lines: list[Entry] = []
    rng = np.random.default_rng(0)
    start = rng.normal(size=(1, 50)).astype(np.float32)
    graph = family("line", 2)
    driver = Driver(ledger=Ledger(lines.append, 0, every=10))
    worker = Worker(0, graph, PlainGossip(), Never(), start.copy(), RunSettings(steps=50), driver)
    worker.start(0.0)
    for step in range(1, 51):
        with worker.context.instrument.measured_step():
            worker.slots.array[0] += rng.normal(size=50) * (factor if step == 5 else 0.01)
        if step == 5:
            worker.slots.overwrite(0, step, "x", start[0])
        worker.advance(step, float(step))
    assert audit({0: lines}).findings == []


def test_a_ledger_does_not_change_the_state() -> None:
    def final(ledger: Ledger | None) -> Array:
        graph = family("ring", 4)
        workers = [
            Worker(
                me, graph, Acid(), Poisson(), Acid().initial(np.arange(20.0) * me),
                RunSettings(steps=30), Driver(ledger=ledger if me == 0 else None),
            )
            for me in range(4)
        ]  # fmt: skip

        def learner(worker: Worker) -> None:
            worker.slots.array[0] *= 0.97

        Cluster(workers, Network(graph), learner=learner).run(100.0)
        return np.array([worker.slots.array for worker in workers])

    np.testing.assert_array_equal(final(None), final(Ledger(lambda line: None, 0)))
