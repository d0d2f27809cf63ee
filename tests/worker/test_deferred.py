"""Some work waits for the optimizer, and other work does not."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.dynamics import Acid
from decent.errors import RuntimeFault
from decent.observe.audit.balance import audit
from decent.schedule import Poisson
from decent.testing import Guard, Limits, Network, cluster, occupy
from decent.topology import Link, family
from decent.worker import StepClock
from decent.worker.codes import codecs
from decent.worker.deferred import LATEST_S, MAX_QUEUED, SOONEST_S, DeferredWork
from decent.worker.instrument import Instrument

from .common import examples
from .ledgers import DYNAMICS, Ledgers, as_written, learner

RING = family("ring", 4, rate=2.0)
LIMITS = Limits(chunk=2, window=2, beat_s=0.5, silent_s=2.0, dead_s=4.0, start_s=10.0)


@pytest.mark.long(unless=["dynamics0-topk"])
@pytest.mark.parametrize(
    ("dynamics", "codec"), [*zip(DYNAMICS, ["topk", "exact", "int8"], strict=True)]
)
def test_an_optimizer_step_of_20_s_kills_no_peer(dynamics: Any, codec: str) -> None:
    """Although peers count as dead after 4 s, and many exchanges become due."""
    trace: list[dict[str, Any]] = []
    ledgers: Ledgers = {}
    c = cluster(
        RING, dynamics, Poisson(), 9, steps=30, learner=learner(1), limits=LIMITS, trace=trace,
        network=Network(RING, Link(0.1), 1), ledgers=ledgers, clock=StepClock,
        faults=[occupy(1, 5.0, 20.0)], codec=codecs.get(codec), near=codec == "exact",
    )  # fmt: skip
    c.run(24.9)
    one = c.workers[1]
    assert one.context.deferred.waiting
    assert all(peer.state == "alive" for each in c.workers.values() for peer in each.peers.values())
    answered = one.context.stats.answered
    c.run(300.0)
    assert c.finished()
    assert {event["what"] for event in trace if event["event"] == "fault"} == set()
    assert one.context.stats.answered > answered
    c.close()
    report = audit(as_written(ledgers))
    assert report.balanced, report.findings


def test_the_state_does_not_change_while_the_optimizer_uses_it() -> None:
    c = cluster(
        RING, Acid(), Poisson(), 9, limits=LIMITS, merge=False, faults=[occupy(1, 5.0, 9.0)]
    )
    c.run(5.0)
    before = c.workers[1].slots.array.copy()
    c.run(13.9)
    np.testing.assert_array_equal(c.workers[1].slots.array, before)
    c.run(15.0)
    assert (c.workers[1].slots.array != before).any()


@examples(6)
@given(st.lists(st.tuples(st.integers(0, 3), st.floats(0, 8), st.floats(0, 2)), max_size=4))
def test_the_sum_is_conserved_with_busy_workers(spans: list[tuple[int, float, float]]) -> None:
    c = cluster(
        RING, Acid(), Poisson(), 6, limits=replace(LIMITS, dead_s=1e9), merge=False,
        network=Network(RING, Link(0.1), 3), faults=[occupy(*each) for each in spans],
    )  # fmt: skip
    before = c.total()
    c.run(11.0)
    for worker in c.workers.values():
        worker.run_progress.ended = True
    c.run(15.0)
    assert not any(
        worker.context.deferred.waiting or worker.exchanges.open for worker in c.workers.values()
    )
    np.testing.assert_allclose(c.total().sum(axis=0), before.sum(axis=0), atol=1e-12)


class GuardCheck(Instrument):
    """Checks that every change is made inside the guard."""

    def __init__(self, guard: Guard) -> None:
        self.guard = guard
        self.seen = 0

    def before_drift(self, *_: object) -> None:
        assert self.guard._depth
        self.seen += 1

    def on_mix(self, *_: object) -> None:
        self.before_drift()


@pytest.mark.parametrize("near", [False, True])
def test_every_change_is_made_inside_the_guard(near: bool) -> None:
    c = cluster(RING, Acid(), Poisson(), 9, steps=8, learner=learner(1), limits=LIMITS, near=near)
    instruments = [GuardCheck(worker.context.deferred.guard) for worker in c.workers.values()]  # type: ignore[arg-type]
    for worker, instrument in zip(c.workers.values(), instruments, strict=True):
        worker.slots.instrument = instrument
    assert c.run(50.0).finished()
    assert all(instrument.seen > 50 for instrument in instruments)


def acts(done: list[int], *names: int) -> list[Any]:
    return [lambda name=name: done.append(name) for name in names]


def test_actions_run_in_order_and_once() -> None:
    guard, done = Guard(), list[int]()
    deferred = DeferredWork(guard)
    first, second, again = acts(done, 1, 2, 3)
    deferred.run("first", first, 0.0)
    assert done == [1]
    guard.busy = True
    deferred.run("first", first, 1.0)
    deferred.run("second", second, 1.0)
    deferred.run("first", again, 2.0)  # in the place of the one before
    guard.busy = False
    deferred.poll(2.0)
    assert done == [1, 3, 2]
    assert not deferred.waiting


def test_packets_are_dropped_from_a_full_queue_but_own_work_is_not() -> None:
    guard, done = Guard(), list[int]()
    deferred = DeferredWork(guard)
    guard.busy = True
    for number, act in enumerate(acts(done, *range(MAX_QUEUED + 10))):
        deferred.run_or_drop(number, act, 0.0)
    deferred.run("own", acts(done, -1)[0], 0.0)
    guard.busy = False
    deferred.poll(1.0)
    assert done == [*range(MAX_QUEUED), -1]


def test_attempts_become_rarer_until_a_step_ends() -> None:
    guard, now_s, pauses = Guard(), 0.0, list[float]()
    deferred, done = DeferredWork(guard), list[int]()
    guard.busy = True
    deferred.run("it", acts(done, 1)[0], now_s)
    for _ in range(12):
        pauses.append(deferred.next_s() - now_s)
        now_s = deferred.next_s()
        deferred.poll(now_s)
    assert pauses[0] == pytest.approx(SOONEST_S)
    assert pauses[-1] == pytest.approx(LATEST_S)
    assert pauses == pytest.approx(sorted(pauses))
    guard.busy = False
    deferred.poll(now_s)
    assert not done
    deferred.poll(now_s, step_ended=True)
    assert done == [1]
    assert deferred.next_s() == np.inf


def test_an_error_in_one_action_does_not_stop_the_others() -> None:
    guard, done = Guard(), list[int]()
    deferred = DeferredWork(guard)
    guard.busy = True

    def fail() -> None:
        raise RuntimeFault("not this one")

    deferred.run("bad", fail, 0.0)
    deferred.run("good", acts(done, 1)[0], 0.0)
    guard.busy = False
    with pytest.raises(RuntimeFault):
        deferred.poll(1.0)
    deferred.poll(1.0)
    assert done == [1]
