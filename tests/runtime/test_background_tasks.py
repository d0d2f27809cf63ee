"""During long work the communicator still handles heartbeats, and it updates what drifts."""

from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest

from decent.dynamics import Acid, Dadao
from decent.runtime.communicator.background_tasks import MAX_DEFERRED, DriftTask, KeepAlive
from decent.schedule import Never
from decent.testing import Guard
from decent.topology import family
from decent.worker import (
    Driver,
    Ledger,
    Limits,
    Packet,
    RunSettings,
    UniformClock,
    Worker,
)
from decent.worker.slots import MAX_SPAN
from decent.worker.wire import messages as m

RING = family("ring", 6)
BEAT = Packet(m.Beat(1, 0, 0, asked_s=3.0, answer=True))
LIMITS = Limits(chunk=1 << 16, silent_s=1.0, dead_s=2.0)


def acquainted(values: int, dynamics: Any = None, limits: Limits = LIMITS, **given: Any) -> Worker:
    """Worker 0 of a ring, connected to worker 1. `given` are fields of its driver."""
    dynamics = dynamics or Acid()
    state = dynamics.initial(np.ones(values, np.float32))
    settings = RunSettings(limits=limits)
    worker = Worker(0, RING, dynamics, Never(), state, settings, Driver(**given))
    worker.start(0.0)
    hello = m.Hello(1, 0, 0, worker.membership.identity, answer=False, asked_s=0.0, to_epoch=0)
    worker.receive(Packet(hello), 0.0)
    worker.outbox.clear()
    return worker


def keep_alive(
    worker: Worker, arriving: list[Packet], each_s: float
) -> tuple[KeepAlive, list[Packet]]:
    """A KeepAlive whose clock advances by `each_s` at each look; and the list of sent packets."""
    sent: list[Packet] = []
    now_s = [0.0]

    def now() -> float:
        now_s[0] += each_s
        return now_s[0]

    def flush() -> None:
        sent.extend(worker.outbox)
        worker.outbox.clear()

    def arrived() -> Iterator[Packet]:
        return iter(arriving)

    keeps_alive = KeepAlive(worker, now, arrived, flush)
    worker.context.keep_alive = keeps_alive
    return keeps_alive, sent


def checkpoint(worker: Worker) -> None:
    worker.checkpoint(0.0)


def refresh(worker: Worker) -> None:
    worker.refresh(0.0)


def balance(worker: Worker) -> None:
    worker.close(0.0)


def merge(worker: Worker) -> None:
    worker.reduce(0, worker.slots.array[0], 1.0, 0.0)


@pytest.mark.parametrize("work", [checkpoint, refresh, balance, merge])
def test_heartbeats_are_handled_during_long_work(work: Callable[[Worker], None]) -> None:
    """Each slice takes as long as a peer may be silent. All of them take ten times as long as a
    peer waits before it declares this worker dead."""
    ledger = Ledger(lambda line: None, 0)
    worker = acquainted(20 * (1 << 20), ledger=ledger, limits=Limits(chunk=1 << 20, dead_s=2.0))
    _, sent = keep_alive(worker, [BEAT], 1.0)
    work(worker)
    beats = [packet.message for packet in sent if isinstance(packet.message, m.Beat)]
    assert sum(beat.answer for beat in beats) >= 10  # our own
    assert sum(not beat.answer for beat in beats) >= 10  # and answers to the peer's
    worker.poll(30.0)
    assert worker.peers[1].state == "alive"


def test_other_packets_are_deferred_up_to_a_limit() -> None:
    worker = acquainted(8)
    settled = Packet(m.Settled(1, 0, 0, 0, seq=0))
    found, _ = keep_alive(worker, [BEAT, settled] * MAX_DEFERRED, 1.0)
    before = worker.context.stats.as_dict()
    found()
    found()
    assert list(found.late) == [settled] * MAX_DEFERRED
    assert worker.peers[1].heard_s > 0.0
    changed = worker.context.stats.as_dict()
    assert {name for name in before if before[name] != changed[name]} <= {"round_trips_s"}


def test_a_checkpoint_copied_in_slices_is_consistent() -> None:
    worker = acquainted(3 * MAX_SPAN + 5)
    worker.slots.array[:] = np.arange(worker.slots.array.size).reshape(worker.slots.array.shape)
    _, sent = keep_alive(worker, [BEAT], 1.0)
    tree = worker.checkpoint(0.0)
    np.testing.assert_array_equal(tree["slots"]["array"], worker.slots.array)
    assert not np.shares_memory(tree["slots"]["array"], worker.slots.array)
    assert sent


@pytest.mark.parametrize("dynamics", [Acid(), Dadao(1.0, 20.0)], ids=lambda each: each.name)
def test_drift_that_had_to_wait_is_caught_up(dynamics: Any) -> None:
    guard = Guard()
    worker = acquainted(
        40, dynamics=dynamics, guard=guard, clock=UniformClock(), limits=Limits(chunk=10)
    )
    worker.slots.array[1] = 1.0
    worker.slots._resting = [False] * 4
    published = []
    drift = DriftTask(worker, lambda: published.append(worker.slots.system))
    drift.poll()
    assert published == ([worker.slots.system] if isinstance(dynamics, Dadao) else [])
    before, guard.busy = worker.slots.array.copy(), True
    worker.context.now_s = 500.0
    drift.poll()
    assert worker.context.deferred.waiting
    np.testing.assert_array_equal(worker.slots.array, before)
    guard.busy = False
    worker.context.now_s = 501.0
    worker.context.deferred.poll(501.0)
    assert (worker.slots.array != before).all(axis=1).any()
    assert worker.slots._times == [501.0] * 4
