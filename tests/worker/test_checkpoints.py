"""Checkpoints of all workers are consistent, with any faults and at any time."""

from dataclasses import replace
from itertools import pairwise
from typing import Any
from unittest.mock import patch

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from decent.dynamics import Acid, Array, Dadao, PlainGossip, System
from decent.observe.audit.balance import audit
from decent.schedule import Agenda, Everyone, Poisson, View, Window, stream
from decent.testing import Cluster, Limits, Network, Pace, cluster, contacts, fault_scripts, graphs
from decent.topology import Link, family
from decent.worker import CheckpointSpan, StepClock, UniformClock, Worker, consistent_cut
from decent.worker import checkpoint as trees
from decent.worker.codes import codecs
from decent.worker.means.intervals import PeriodicAveraging

from .common import Scattered, at_rest, examples, same, talking, with_invariant
from .ledgers import Ledgers, as_written

STEPS = 14
TALK_S = 30.0
SETTLED_S = 500.0


def walk(seed: int, values: int) -> Any:
    """Make steps that depend on the worker and the step's number, so that a lost step shows."""

    def step(worker: Worker) -> None:
        worker.slots.array[0] += stride(seed, worker.me, worker.context.clock.steps, values)

    return step


def stride(seed: int, me: int, step: int, values: int) -> Array:
    return stream(seed, "step", me, step).normal(size=values)


def quiet(c: Cluster) -> None:
    for worker in c.workers.values():
        worker.run_progress.ended = True


def to_rest(c: Cluster) -> Cluster:
    c.at(max(TALK_S, c.now_s), lambda: quiet(c))
    c.run(SETTLED_S, until=lambda c: c.now_s > TALK_S and at_rest(c) and walked(c))
    assert at_rest(c)
    assert walked(c)
    return c


def walked(c: Cluster) -> bool:
    return all(worker.context.clock.steps == STEPS for worker in c.workers.values())


# The plain sum needs equal weights, so no worker may be left out as an outlier.
@patch.object(PeriodicAveraging, "begin_reporting", lambda self: None)
@examples(6)
@given(st.data(), talking(), st.sampled_from(["exact", "bf16", "topk"]), st.booleans())
def test_workers_resume_from_a_consistent_cut_as_if_nothing_had_happened(
    data: st.DataObject, system: System, codec: str, means: bool
) -> None:
    """All workers are killed at any time, perhaps twice. Sums are conserved up to rounding, every
    exchange is completed at both ends, and the ledgers balance with nothing settled by rule."""
    invariant = np.array(data.draw(st.lists(
        st.floats(0.2, 1), min_size=len(system.slots), max_size=len(system.slots)
    )))  # fmt: skip
    system, graph = with_invariant(system, invariant), data.draw(graphs(5))
    graph = graph.with_rates([min(rate, 2.0) for rate in graph.rates])
    seed, values = data.draw(st.integers(0, 1000)), data.draw(st.integers(1, 9))
    limits = Limits(
        chunk=data.draw(st.integers(1, 4)), window=data.draw(st.integers(1, 3)), dead_s=1e9,
        start_s=1e9,
    )  # fmt: skip
    ledgers: Ledgers = {}
    latency_s, jitter = data.draw(st.sampled_from([0.0, 0.3, 2.0])), data.draw(st.floats(0, 1.5))
    c = cluster(
        graph, Scattered(system), Everyone(3.0, Poisson()) if means else Poisson(), values,
        steps=STEPS, merge=False, seed=seed,
        network=Network(graph, Link(latency_s), seed, jitter=jitter), limits=limits,
        faults=data.draw(fault_scripts(graph.n, 12.0)), ledgers=ledgers,
        learner=walk(seed, values), codec=codecs.get(codec, share=0.5),
        checkpoint_every=data.draw(st.integers(1, 4)),
        paces=[Pace(data.draw(st.floats(0.3, 2)), 0.2) for _ in range(graph.n)],
        clock=data.draw(st.sampled_from([StepClock, UniformClock])),
    )  # fmt: skip
    before = invariant @ c.total()
    for at_s in sorted(data.draw(st.lists(st.floats(1, 20), min_size=1, max_size=2))):
        c.run(at_s)
        c.resume_all()
    to_rest(c)
    way = np.sum([stride(seed, me, k, values) for me in c.workers for k in range(STEPS)], axis=0)
    expected = before + float(invariant @ system.inverse[:, 0]) * way
    scale = 1 + max(np.abs(worker.slots.array).max() for worker in c.workers.values())
    np.testing.assert_allclose(invariant @ c.total(), expected, rtol=0, atol=1e-11 * scale)
    c.close()
    report = audit(as_written(ledgers))
    ends = [each for each in report.findings if each.exchange]  # nearly singular drifts, apart
    assert ends == report.one_sided == report.incomplete == []


def busy(dynamics: Any, trace: list[dict[str, Any]], ledgers: Ledgers, **options: Any) -> Cluster:
    graph = family("ring", 4, rate=1.0)
    return cluster(
        graph, dynamics, Poisson(), 20, steps=40, learner=walk(3, 20), trace=trace, seed=3,
        network=Network(graph, Link(0.4), 3, jitter=0.7, loss=0.1), checkpoint_every=3,
        ledgers=ledgers, limits=Limits(chunk=4, window=2, dead_s=1e9), clock=StepClock,
        paces=[Pace(0.5 + 0.3 * me, 0.3) for me in range(4)], **options,
    )  # fmt: skip


def test_a_consistent_cut_has_exchanges_in_flight() -> None:
    """Some exchanges are in flight across the cut, mixed at one end, and completed after it.
    Workers are forced to take checkpoints, and messages wait for them."""
    trace: list[dict[str, Any]] = []
    c, held, half = busy(Acid(), trace, {}), 0, 0

    def watch(c: Cluster) -> bool:
        nonlocal held
        held += any(worker.checkpoints.waiting for worker in c.workers.values())
        return False

    c.run(16.0, until=watch)
    assert held == 0  # between two events nothing waits: virtual workers are always between steps
    steps = {me: c.workers[me].context.clock.steps for me in c.workers}
    found = c.resume_all()
    assert len(found) == 4
    behind = [steps[me] - c.workers[me].context.clock.steps for me in c.workers]
    assert min(behind) >= 0
    assert max(behind) > 0
    for worker in c.workers.values():
        for peer, exchange in worker.exchanges.open.items():
            other = c.workers[peer].peers[worker.me].answers
            half += any(
                other.seq == exchange.seq and k in other.replies for k in exchange.in_flight
            )
    assert half > 0
    every = {me: [tree["clock"]["steps"] for tree in c.saved[me]] for me in c.saved}
    gaps = [b - a for own in every.values() for a, b in pairwise(own)]
    assert min(gaps) < 3 <= max(gaps)
    assert c.run(500.0).finished()


def test_every_dynamics_resumes_up_to_the_merge() -> None:
    for dynamics in (PlainGossip(), Acid(), Dadao(1.0, 20.0)):
        ledgers: Ledgers = {}
        c = busy(dynamics, [], ledgers)
        for at_s in (11.0, 13.0, 22.0):
            c.run(at_s)
            assert len(c.resume_all()) == 4
        assert c.run(500.0).finished()
        c.close()
        report = audit(as_written(ledgers))
        assert report.balanced, report.findings
        assert report.one_sided == report.incomplete == []
        assert report.steps == 4 * 40


def test_an_inconsistent_cut_is_detected() -> None:
    """The audit finds the errors of a resume from inconsistent checkpoints."""
    ledgers: Ledgers = {}
    c = busy(PlainGossip(), [], ledgers)
    c.run(16.0)
    first, *_, last = c.saved[1]
    assert last["stats"]["values_mixed"] > first["stats"]["values_mixed"] + 20  # a whole model
    c.saved[1] = [first | {"cut": last["cut"], "since": 0}]
    assert len(c.resume_all()) == 4
    c.run(500.0)
    c.close()
    assert not audit(as_written(ledgers)).balanced


def request_after_a_checkpoint() -> tuple[Cluster, Worker, Worker, Any]:
    """Let the first of two workers save a checkpoint, and then ask the second for an exchange."""
    graph = family("line", 2, rate=1.0)
    c = cluster(graph, PlainGossip(), Poisson(), 4, checkpoint_every=5, merge=False)
    c.run(0.5)
    a, b = c.workers.values()
    a.checkpoint(c.now_s)
    a.exchanges.start(a.peers[1])
    [request] = [packet for packet in a.outbox if type(packet.message).__name__ == "Request"]
    return c, a, b, request


def test_messages_wait_for_a_checkpoint() -> None:
    """They wait while training does not finish its step."""
    c, a, b, request = request_after_a_checkpoint()
    before = b.slots.array.copy()
    assert request.message.cut == 1
    b.receive(request, c.now_s)
    assert len(b.checkpoints.waiting) == 1
    request.payload[:] = 7  # its memory is somebody's
    assert not b.outbox
    tree = b.checkpoint(c.now_s)
    np.testing.assert_array_equal(tree["slots"]["array"], before)
    assert (tree["since"], tree["cut"]) == (0, 1)
    b.poll(c.now_s)
    [answer] = b.outbox
    assert type(answer.message).__name__ == "Reply"
    np.testing.assert_allclose(b.slots.array[0], (before[0] + a.slots.array[0]) / 2)


def test_a_worker_without_an_interval_follows_the_others() -> None:
    """All workers do this when a run is asked to stop. The order does not matter."""
    graph = family("line", 2, rate=1.0)
    c = cluster(graph, PlainGossip(), Poisson(), 4, merge=False)
    c.run(5.0)
    assert c.saved == {0: [], 1: []}
    c.workers[0].context.cut = 5
    c.run(30.0)
    assert [tree["cut"] for tree in c.saved[1]] == [5]
    assert c.workers[1].context.stats.answered > 5


def test_consistent_cuts() -> None:
    assert consistent_cut(
        {0: [CheckpointSpan(0, 1), CheckpointSpan(1, 2)], 1: [CheckpointSpan(0, 2)]}
    ) == {
        0: CheckpointSpan(1, 2),
        1: CheckpointSpan(0, 2),
    }
    assert consistent_cut(
        {
            0: [CheckpointSpan(1, 2), CheckpointSpan(2, 5)],
            1: [CheckpointSpan(2, 3), CheckpointSpan(3, 4)],
        }
    ) == {0: CheckpointSpan(2, 5), 1: CheckpointSpan(3, 4)}
    assert consistent_cut(
        {0: [CheckpointSpan(6, 7)], 1: [CheckpointSpan(4, 5)], 2: [CheckpointSpan(6, 9)]}
    ) == {0: CheckpointSpan(6, 7), 2: CheckpointSpan(6, 9)}
    assert consistent_cut({0: [], 1: []}) == {}


def test_a_snapshot_survives_files() -> None:
    """It is the same to the bit after it was encoded and decoded."""
    c = busy(Acid(), [], {}, codec=codecs.get("topk", share=0.3, bits=4))
    c.run(20.0)
    for own in c.saved.values():
        values, arrays = trees.pack(own[-1])
        assert same(trees.unpack(values, arrays), own[-1])


def test_a_restored_worker_equals_the_original() -> None:
    """A checkpoint of a restored worker is the same checkpoint."""
    c = busy(Acid(), [], {})
    c.run(20.0)
    found = c.resume_all()
    assert found
    for me, worker in c.workers.items():
        kept = c.saved[me][-1]
        again = worker.checkpoint(kept["s"])
        for name in ("clock", "momentum", "slots", "agenda", "exchanges", "ledger"):
            assert same(again[name], kept[name]), name


@examples(20)
@given(st.integers(0, 99), st.floats(0, 60), st.booleans())
def test_a_schedule_resumes_where_it_was(seed: int, at: float, window: bool) -> None:
    schedule = Window(0.2, 0.8) if window else Poisson()
    view = View.of(family("ring", 5), 1, seed, 80)
    whole = contacts(schedule, view, 80.0, steps=80)
    first, made = Agenda(schedule, View.of(family("ring", 5), 1, seed, 80)), []

    def on(agenda: Agenda, until: float) -> None:
        while agenda.next_time <= until:
            time = max(0.0, agenda.next_time)
            made.extend((time, peer) for peer in agenda.due(time, min(1.0, int(time) / 80)))

    on(first, at)
    second = Agenda(schedule, View.of(family("ring", 5), 1, seed, 80))
    second.restore(first.state())
    on(second, 80.0)
    assert made == whole
    assert Agenda.state(second)["moments"].size == 0  # neither looks at what happens


def test_the_number_of_waiting_messages_is_limited() -> None:
    """Further messages are dropped."""
    c, _, b, request = request_after_a_checkpoint()
    for _ in range(100):
        b.receive(request, c.now_s)
    assert len(b.checkpoints.waiting) == 64
    assert replace(b.checkpoints).due_step <= b.context.clock.steps
