"""The ledgers of a cluster balance under all faults; chunks mixed by one end only are listed."""

import re
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.dynamics import Acid, Dadao, Dynamics, System
from decent.observe.audit.balance import AuditReport, audit
from decent.schedule import Poisson, stream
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
)
from decent.topology import Link, family
from decent.worker import Driver, Ledger, RunSettings, Worker
from decent.worker.ledger.entries import Balance, ExchangeEntry

from .common import Scattered, examples, talking
from .ledgers import DYNAMICS, LINE, Ledgers, as_written, balance_every, learner
from .test_conservation import TALK_S, Case, cases, change_constants, quiet


def run(case: Case, dynamics: Dynamics, **options: Any) -> tuple[Cluster, Ledgers]:
    ledgers: Ledgers = {}
    c = cluster(
        case.topology, dynamics, Poisson(), case.values, network=case.network, limits=case.limits,
        faults=case.faults, seed=case.seed, ledgers=ledgers, **options,
    )  # fmt: skip
    return c, ledgers


def checked(ledgers: Ledgers) -> AuditReport:
    report = audit(as_written(ledgers))
    assert report.balanced, report.findings[:3]
    return report


@examples(10)
@given(st.data(), talking(), st.floats(0, 2 * TALK_S), st.booleans())
def test_any_system_balances_at_any_end(
    data: st.DataObject, system: System, stop_s: float, near: bool
) -> None:
    """Delays, losses, duplicates and pauses; constants that change and differ between workers."""
    case = data.draw(cases(system))
    learns = learner(case.seed)
    c, ledgers = run(case, Scattered(system), steps=8, merge=False, learner=learns, near=near)
    c.at(TALK_S / 2, lambda: change_constants(c, system))
    c.at(TALK_S, lambda: quiet(c))
    c.run(stop_s)
    for worker in c.workers.values():  # none is closed in the middle of a step
        worker.context.deferred.guard.busy = False
    c.close()
    report = checked(ledgers)
    assert report.closed == list(c.workers)


@examples(6)
@given(st.data(), st.sampled_from(DYNAMICS), st.booleans(), st.booleans())
def test_runs_balance_with_any_deaths(
    data: st.DataObject, dynamics: Dynamics, follow: bool, near: bool
) -> None:
    """Runs go up to the merge. Workers may be declared dead by mistake."""
    graph = data.draw(graphs(5))
    graph = graph.with_rates([min(rate, 2.0) for rate in graph.rates])
    seed = data.draw(st.integers(0, 1000))
    network = Network(graph, Link(data.draw(st.sampled_from([0.0, 0.3, 2.0]))), seed, jitter=0.5)
    limits = Limits(chunk=2, window=2, silent_s=1.5, dead_s=4.0, start_s=20.0, alone=True)
    faults = data.draw(fault_scripts(graph.n, 20.0, deaths=True))
    case = Case(graph, network, limits, faults, 5, seed)
    c, ledgers = run(case, dynamics, steps=20, learner=learner(seed), follow=follow, near=near)
    c.run(200.0)
    c.close()
    report = checked(ledgers)
    assert report.closed == c.alive
    assert report.incomplete == sorted(c.down)


@pytest.mark.long(unless=["dynamics0-f4"])
@pytest.mark.parametrize(("dynamics", "dtype"), [*zip(DYNAMICS, ["f4", "f4", "f8"], strict=True)])
def test_a_long_run_balances_to_rounding(dynamics: Dynamics, dtype: str) -> None:
    """There are many balances, and the vectors are long enough for rows of signs."""
    ledgers: Ledgers = {}
    graph = family("ring", 4, rate=0.5)
    start = stream(0, "start").normal(size=(4, 1500)).astype(dtype)
    c = cluster(
        graph, dynamics, Poisson(), initial=start, steps=65, learner=learner(0), ledgers=ledgers,
        limits=Limits(chunk=1024), network=Network(graph, Link(0.05)), paces=[Pace(1.0, 0.3)] * 4,
    )  # fmt: skip
    balance_every(c, 30)
    c.run(1000.0)
    assert c.finished()
    report = checked(ledgers)
    assert report.closed == [0, 1, 2, 3]
    assert report.steps == 4 * 65
    assert sum(each.context.stats.completed for each in c.workers.values()) == sum(
        edge.exchanges for edge in report.edges
    )
    assert all(edge.off == 0 < edge.largest for edge in report.edges)
    assert not report.one_sided
    balances = [line for line in ledgers[0] if isinstance(line, Balance)]
    assert len(balances) == 3
    expected = {"gossip": ["x"], "a2cid2": ["0.5 x + 0.5 x̃"], "dadao": ["0.333 z + 0.667 z̃"]}
    assert report.combinations[-1:] == expected[dynamics.name]
    assert report.off < report.bound


def test_more_is_conserved_with_constant_rates() -> None:
    """DADAO's ηx̃ + η̃x depends on the achieved rates; its dual does not."""
    ledgers: Ledgers = {}
    c = cluster(
        LINE, Dadao(1.0, 20.0), Poisson(), steps=30, learner=learner(0), ledgers=ledgers,
        follow=False,
    )  # fmt: skip
    c.run(500.0)
    assert len(checked(ledgers).combinations) == 2


# chunks that only one end mixed

QUICK = Limits(chunk=2, window=2, dead_s=3.0, silent_s=1.5)


def slow_links() -> Network:
    return Network(LINE, Link(0.4), jitter=0.3)


def test_what_was_open_with_a_dead_peer_is_named_and_left_out() -> None:
    ledgers: Ledgers = {}
    c = cluster(
        LINE, Dadao(1.0, 20.0), Poisson(), 8, steps=20, learner=learner(1), ledgers=ledgers,
        limits=QUICK, network=slow_links(), faults=[kill(2, 10.2)], seed=4,
    )  # fmt: skip
    c.run(200.0)
    assert c.finished()
    report = checked(ledgers)
    assert (report.closed, report.incomplete) == ([0, 1], [2])
    assert {(each.exchange.edge, each.why) for each in report.one_sided} == {
        ((1, 2), "the ledger of worker 2 is incomplete")
    }


def test_what_was_given_up_in_flight_is_named_and_left_out() -> None:
    """The responder has mixed a chunk, its reply is lost, and both workers live to the end."""
    reasons = set()
    for at_s in np.arange(8.0, 9.5, 0.25):
        ledgers: Ledgers = {}
        c = cluster(
            LINE, Dadao(1.0, 20.0), Poisson(), 8, steps=14, learner=learner(1), ledgers=ledgers,
            limits=QUICK, network=slow_links(), merge=False, seed=4, faults=[cut(1, 2, at_s)],
        )  # fmt: skip
        c.run(14.0)
        c.close()
        one_sided = checked(ledgers).one_sided
        assert all(each.moved > 0 for each in one_sided)
        reasons |= {each.why for each in one_sided if each.exchange.edge == (1, 2)}
    assert reasons
    assert all(re.match(r"given up in flight by worker \d: the peer is dead", r) for r in reasons)


def test_what_was_in_flight_at_the_end_is_named_and_left_out() -> None:
    ends = set()
    for end_s in np.arange(5.0, 8.0, 0.5):
        ledgers: Ledgers = {}
        c = cluster(
            LINE, Acid(), Poisson(), 8, steps=60, learner=learner(1), ledgers=ledgers,
            limits=QUICK, network=slow_links(),
        )  # fmt: skip
        c.run(float(end_s))
        c.close()
        ends |= {each.why.partition(": ")[2] for each in checked(ledgers).one_sided}
    assert ends == {"the end"}


@examples(8)
@given(st.data())
def test_a_restarted_worker_begins_a_new_ledger(data: st.DataObject) -> None:
    ledgers: Ledgers = {}
    c = cluster(
        LINE, Acid(), Poisson(), 6, steps=15, learner=learner(1), ledgers=ledgers,
        limits=replace(QUICK, dead_s=1e9), network=slow_links(), merge=False,
        faults=data.draw(fault_scripts(3, 8.0, restarts=True)),
    )  # fmt: skip
    c.run(20.0)
    c.close()
    report = checked(ledgers)
    assert report.closed == [0, 1, 2]


def test_an_incomplete_ledger_belongs_to_a_dead_worker() -> None:
    ledgers: Ledgers = {}
    c = cluster(LINE, Acid(), Poisson(), 8, steps=40, learner=learner(1), ledgers=ledgers)
    balance_every(c, 15)
    c.run(300.0)
    lines = as_written(ledgers)
    for length in (0, 1, len(lines[1]) // 2, len(lines[1]) - 1):
        report = audit({**lines, 1: lines[1][:length]})
        assert report.balanced, report.findings
        assert report.incomplete == [1]
    report = audit({me: lines[me] for me in (0, 2)})  # not even a folder
    assert report.balanced
    assert len(report.one_sided) > 10
    holes = [line for line in lines[1] if not isinstance(line, ExchangeEntry)]
    assert not audit({**lines, 1: holes}).balanced


def test_workers_that_measure_some_chunks_balance() -> None:
    lines: Ledgers = {0: [], 1: [], 2: []}
    workers = [
        Worker(
            me, LINE, Acid(), Poisson(), Acid().initial(np.full(40, float(me))),
            RunSettings(steps=40, limits=Limits(chunk=4)),
            Driver(ledger=Ledger(lines[me].append, 0, [2, 7], every=15)),
        )
        for me in range(3)
    ]  # fmt: skip
    c = Cluster(workers, Network(LINE), learner=learner(3)).run(400.0)
    assert c.finished()
    report = checked(lines)
    assert report.edges[0].chunks % 10 == 0
    for line in lines[1]:
        if isinstance(line, ExchangeEntry):
            line.moved = [2 * each for each in line.moved]
    assert not audit(lines).balanced
