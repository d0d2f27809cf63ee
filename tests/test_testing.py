"""Faults of `decent.testing` begin at their step, and both ways to average survive them."""

import math
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from worker.common import examples
from worker.ledgers import Ledgers, as_written

from decent.dynamics import Diloco, PlainGossip
from decent.errors import ConfigError
from decent.observe.audit.balance import audit
from decent.schedule import Everyone, Never, stream, takes_means
from decent.testing import (
    Limits,
    Network,
    Pace,
    after_step,
    cluster,
    kill,
    lose,
    magnify,
    methods,
    poison,
    step_faults,
)
from decent.topology import Link, family
from decent.worker import Worker
from decent.worker.codes import codecs

PAIR = family("line", 2)
LIMITS = Limits(chunk=8, window=2, dead_s=12.0, start_s=20.0, alone=True)
STEPS = 30
VALUES = 24


def add_one(worker: Worker) -> None:
    worker.slots.array[0] += 1


def counting(*faults: Any, step_s: float = 1.0) -> Any:
    """Return two workers without contacts, after up to ten steps that each add 1."""
    return cluster(
        PAIR, PlainGossip(), Never(), initial=np.zeros((2, 4)), steps=10, learner=add_one,
        merge=False, paces=[Pace(1.0), Pace(step_s)], faults=faults,
    ).run(100.0)  # fmt: skip


@pytest.mark.parametrize("step_s", [0.1, 1.0, 7.0])
def test_a_fault_begins_at_its_step_at_any_speed(step_s: float) -> None:
    run = counting(after_step(1, 4, kill(1)), step_s=step_s)
    assert run.alive == [0]
    assert [worker.context.clock.steps for worker in run.workers.values()] == [10, 4]


def test_only_the_named_steps_are_damaged() -> None:
    run = counting(magnify(0, 3, 100.0, for_steps=2), poison(1, 10, math.inf))
    assert run.workers[0].slots.array[0].tolist() == [208.0] * 4
    assert run.workers[1].slots.array[0].tolist() == [10.0, 10.0, math.inf, 10.0]


def test_a_fault_at_a_step_needs_steps() -> None:
    with pytest.raises(ConfigError, match="learner"):
        cluster(PAIR, PlainGossip(), Never(), faults=[poison(0, 1)]).run(1.0)


@examples(5)
@given(methods("all"), methods("pairs"))
def test_methods_average_in_the_way_that_was_asked_for(together: Any, in_pairs: Any) -> None:
    assert takes_means(together[1])
    assert not takes_means(in_pairs[1])


def descend(worker: Worker) -> None:
    """Make a noisy step towards the optimum, at which all values are 1."""
    noise = stream(0, worker.me, worker.context.clock.steps).normal(size=VALUES)
    parameters = worker.slots.array[0]
    parameters += 0.1 * (1 - parameters) + 0.02 * noise


def survive(data: st.DataObject, averaging: Any, **kinds: bool) -> None:
    """Make a run with random faults, and check that its survivors end with one good model."""
    n = data.draw(st.integers(5, 6))
    graph = family(data.draw(st.sampled_from(["complete", "exponential"])), n, rate=0.5)
    ledgers: Ledgers = {}
    have_trained: set[Worker] = set()  # one that returns during the merge may only get its result

    def learner(worker: Worker) -> None:
        have_trained.add(worker)
        descend(worker)

    run = cluster(
        graph, *data.draw(methods(averaging)), initial=np.zeros((n, VALUES)), steps=STEPS,
        learner=learner, limits=LIMITS, ledgers=ledgers,
        network=Network(graph, Link(data.draw(st.sampled_from([0.0, 0.05, 0.3])))),
        codec=codecs.get(data.draw(st.sampled_from(["int8", "exact"]))),
        faults=data.draw(step_faults(n, STEPS, most=3, **kinds)),
    )  # fmt: skip
    run.run(400.0)
    assert run.finished()
    assert len(run.alive) >= n - 3, run.down
    merges = [run.merges[me] for me in run.alive]
    for merge in merges:
        assert {*merge.among} >= {me for me in run.alive if run.workers[me] in have_trained}
        np.testing.assert_array_equal(merge.result, merges[0].result)
    np.testing.assert_allclose(merges[0].result, 1, atol=0.5)
    run.close()
    report = audit(as_written(ledgers))
    assert report.balanced, report.findings[:3]


@pytest.mark.long(unless=["all"])
@pytest.mark.parametrize("averaging", ["all", "pairs"])
@examples(8)
@given(data=st.data())
def test_survivors_of_deaths_end_with_one_good_model(averaging: str, data: st.DataObject) -> None:
    survive(data, averaging, deaths=True)


@pytest.mark.filterwarnings("ignore:invalid value")
@examples(20)
@given(st.data())
def test_means_keep_damaged_workers_from_the_model(data: st.DataObject) -> None:
    survive(data, "all", deaths=True, damage=True)


@pytest.mark.filterwarnings("ignore:invalid value")
def test_neighbours_in_the_tree_of_an_earlier_mean_are_not_declared_dead() -> None:
    """Workers that miss a mean cut the ring, so its tree connects workers without an edge."""
    ring = family("ring", 6)
    faults = [
        poison(3, 24, math.inf),
        after_step(0, 20, lose(0.3, for_s=2)),
        magnify(5, 14, 1e3, 4),
    ]
    run = cluster(
        ring, Diloco(momentum=0.5), Everyone(5), initial=np.zeros((6, VALUES)), steps=STEPS,
        learner=descend, network=Network(ring, Link(0.3)), codec=codecs.get("int8"), faults=faults,
    ).run(400.0)  # fmt: skip
    assert run.finished()
    assert run.alive == [0, 1, 2, 4, 5]
