"""Continuous means in virtual time: all workers have one common model, whatever goes wrong."""

import math
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from itertools import combinations
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.dynamics import Diloco, PlainGossip
from decent.errors import ConfigError
from decent.observe.audit.balance import audit
from decent.schedule import Continuous, stream
from decent.testing import (
    Cluster,
    Limits,
    Network,
    Pace,
    after_step,
    cluster,
    cut,
    fault_scripts,
    kill,
    lose,
    magnify,
    pause,
    rejoin,
    resume,
    step_faults,
)
from decent.topology import Link, family
from decent.worker import Packet, Worker
from decent.worker.codes.coder import Changes, Request
from decent.worker.codes.vectors import UNIT
from decent.worker.continuous import history
from decent.worker.continuous.means import ContinuousMeans
from decent.worker.continuous.screen import OutlierDecision, OutlierScreen
from decent.worker.jobs import Code, Difference, Encode
from decent.worker.pace import StepClock
from decent.worker.slots import Array
from decent.worker.wire.messages import Part, Report, Stage, Training

from .common import examples, in_both_modes
from .ledgers import Ledgers, as_written

VALUES = 200
STEPS = 60
STEP_S = 0.5
LIMITS = Limits(chunk=12, silent_s=2.5, dead_s=8.0, start_s=20.0, merges_whole=False)
START = stream(0, "start").normal(size=VALUES).astype(np.float32)


class Counting(Network):
    """A network that counts the payload bytes of each kind of message."""

    def arrivals(self, packet: Packet, now_s: float) -> list[float]:
        sent = vars(self).setdefault("sent", {})
        sent[packet.message.kind] = sent.get(packet.message.kind, 0) + packet.nbytes
        return super().arrivals(packet, now_s)


def step_of(me: int, step: int, values: int = VALUES) -> Array:
    return 0.01 * stream(1, "step", me, step).normal(size=values)


def wander(worker: Worker) -> None:
    """Make a step that does not depend on the parameters, so that the result is known."""
    worker.slots.array[0] += step_of(worker.me, worker.context.clock.steps, worker.slots.values)


def descend(worker: Worker) -> None:
    """Make a noisy step towards 1."""
    x = worker.slots.array[0]
    x += 0.1 * (1 - x) + step_of(worker.me, worker.context.clock.steps)


def make(n: int = 3, learner: Callable[[Worker], None] = wander, **options: Any) -> Cluster:
    topology = family("complete", n)
    network = Counting(topology, Link(0.04), uplink_bps=options.pop("uplink_bps", None))
    defaults = {
        "initial": np.tile(START, (n, 1)),
        "steps": STEPS,
        "limits": LIMITS,
        "paces": [Pace(STEP_S, 0.1)] * n,
    }
    return cluster(
        topology,
        PlainGossip(),
        options.pop("schedule", Continuous()),
        network=network,
        clock=StepClock,
        learner=learner,
        **(defaults | options),
    )


def means(worker: Worker) -> ContinuousMeans:
    assert isinstance(worker.means, ContinuousMeans)
    return worker.means


def common_model(worker: Worker) -> Array:
    return np.concatenate([values for _, values in means(worker).common_pieces()])


def merged(c: Cluster) -> Array:
    """Run to the end, and return the one model that all survivors have."""
    c.run(600.0)
    assert c.finished()
    first, *others = (c.merges[me].result for me in c.alive)
    for other in others:
        np.testing.assert_array_equal(other, first)
    assert first is not None
    return first


def bytes_of(c: Cluster, *kinds: str) -> int:
    return sum(vars(c.network)["sent"].get(kind, 0) for kind in kinds)


def all_steps(weights: list[float]) -> Array:
    """Return the start plus the weighted mean of all steps of `wander`."""
    walks = [sum(step_of(me, step) for step in range(STEPS)) for me in range(len(weights))]
    return START + np.average(walks, axis=0, weights=weights)


# nothing is lost or applied twice


@in_both_modes
@given(st.data(), st.integers(2, 4), st.booleans())
@examples(12)
def test_the_result_is_the_mean_of_all_steps(
    has_late_jobs: bool, data: st.DataObject, n: int, whole: bool
) -> None:
    weights = data.draw(st.lists(st.sampled_from([1.0, 3.0]), min_size=n, max_size=n))
    faults = data.draw(step_faults(n, STEPS - 10))
    ledgers: Ledgers = {}
    limits = replace(LIMITS, merges_whole=whole, dead_s=30.0)
    c = make(
        n,
        faults=faults,
        weights=weights,
        limits=limits,
        ledgers=ledgers,
        has_late_jobs=has_late_jobs,
    )
    for worker, weight in zip(c.workers.values(), weights, strict=True):
        worker.means.weight = weight
    # The rest is sent for one second only, in which the error falls to a hundredth of a step.
    np.testing.assert_allclose(merged(c), all_steps(weights), atol=1e-5 if whole else 0.01)
    assert audit(as_written(ledgers)).findings == []
    assert bytes_of(c, "values") == 0
    assert whole or bytes_of(c, "partial", "result") == 0


@in_both_modes
@given(st.floats(5, 28), st.integers(3, 15))
@examples(6)
def test_a_resumed_run_loses_nothing(has_late_jobs: bool, at_s: float, every: int) -> None:
    limits = replace(LIMITS, merges_whole=True)
    c = make(
        faults=[lose(0.1), resume(at_s)],
        checkpoint_every=every,
        limits=limits,
        has_late_jobs=has_late_jobs,
    )
    np.testing.assert_allclose(merged(c), all_steps([1.0] * 3), atol=1e-5)
    assert bytes_of(c, "values") == 0


def test_an_audit_finds_an_update_that_was_applied_wrongly() -> None:
    ledgers: Ledgers = {}
    c = make(ledgers=ledgers)
    replica = means(c.workers[1]).replica
    apply = replica.apply

    def doubled(entry: Any, update: Any, own_weight: float | None = None) -> None:
        if (entry.content.origin, entry.content.number) == (2, 30):
            update = update._replace(integers=2 * update.integers)
        apply(entry, update, own_weight)

    replica.apply = doubled
    merged(c)
    assert bytes_of(c, "partial") > 0  # the checksums have differed
    findings = audit(as_written(ledgers)).findings
    assert {finding.what[:24] for finding in findings} == {"updates 1–50 of worker 2"}


# workers fail


@in_both_modes
@given(st.integers(3, 5), st.data(), st.floats(0.3, 20), st.floats(0, 0.4))
@examples(10)
def test_killing_any_worker_at_any_time_leaves_one_common_model(
    has_late_jobs: bool, n: int, data: st.DataObject, at_s: float, loss: float
) -> None:
    """Some of the survivors get none of the victim's last updates."""
    victim = data.draw(st.integers(0, n - 1))
    unreached = data.draw(st.sets(st.integers(0, n - 1), max_size=n - 2))
    faults = [cut(victim, each, max(0.2, at_s - 2)) for each in unreached]
    faults += lose(loss, 0.2, 25), kill(victim, at_s)
    c = make(n, faults=faults, merge=False, has_late_jobs=has_late_jobs).run(70.0)
    first, *others = (means(c.workers[me]).replica for me in c.alive)
    assert sum(first.history.counts) > 2 * n
    for other in others:
        assert other.history.model_version == first.history.model_version
        np.testing.assert_array_equal(
            np.hstack(other.common.read_now()), np.hstack(first.common.read_now())
        )
    assert bytes_of(c, "values") == 0


@in_both_modes
@given(st.data(), st.booleans(), st.sampled_from([0, 7]))
@examples(10)
def test_survivors_end_with_one_good_model(
    has_late_jobs: bool, data: st.DataObject, whole: bool, every: int
) -> None:
    faults = data.draw(step_faults(4, STEPS - 25, most=2, deaths=True, damage=True))
    faults += data.draw(fault_scripts(4, 6.0))
    limits = replace(LIMITS, merges_whole=whole)
    c = make(
        4,
        descend,
        faults=faults,
        limits=limits,
        checkpoint_every=every,
        has_late_jobs=has_late_jobs,
    )
    assert np.abs(merged(c) - 1).mean() < 0.05


def test_a_worker_that_joins_reads_the_model_while_the_others_go_on() -> None:
    values = 50_000
    start = stream(0, "start").normal(size=values).astype(np.float32)
    start[7] = 300.0  # needs 64 bits
    options = {"initial": np.tile(start, (3, 1)), "limits": replace(LIMITS, chunk=2048)}
    c = make(faults=[kill(2, 1.0), rejoin(2, 12.0)], uplink_bps=800_000, **options)
    c.run(60.0, until=lambda c: c.now_s > 12 and not c.workers[2].joining)
    assert 15 < c.now_s < 18  # 331 kB at 100 kB/s
    assert c.workers[2].context.clock.steps == pytest.approx(c.now_s / STEP_S, abs=5)
    assert merged(c)[7] == pytest.approx(300, abs=0.5)
    assert c.merges[0].among == (0, 1, 2)
    assert bytes_of(c, "values") < 1.1 * 331_072
    assert bytes_of(c, "partial", "result") == 0


def test_a_long_wait_before_the_first_step_is_not_timed_as_a_step() -> None:
    """As with --wait, while a friend receives the data."""
    c = make(2, paces=[Pace(300.0)] * 2)
    for worker in c.run(10.0).workers.values():
        worker.on_ready()
    for step in range(1, 21):
        c.run(100.0 + step * STEP_S)
        for worker in c.workers.values():
            wander(worker)
            worker.advance(step, 100.0 + step * STEP_S)
            assert worker.run_progress.report().step_s == pytest.approx(STEP_S if step > 1 else 0)
    assert min(means(c.workers[0]).replica.history.counts) >= 18


def test_a_worker_that_joins_at_a_late_step_sends_after_each_of_its_own() -> None:
    c = make(steps=2200, paces=[Pace(0.1)] * 3, merge=False, faults=[kill(2, 0.5), rejoin(2, 2.0)])
    for me in (0, 1):
        c.workers[me].context.clock.steps = 2000
    assert c.run(8.0).workers[2].context.stats.means > 40


@in_both_modes
def test_a_worker_that_wakes_up_without_a_network_contributes_again(has_late_jobs: bool) -> None:
    """Its first updates reach no peer, and it has to give them up."""
    faults = [pause(1, 2.0, 12.0), *(cut(1, peer, 2.0, 17.0) for peer in (0, 2))]
    c = make(faults=faults, steps=100, has_late_jobs=has_late_jobs)
    merged(c)
    assert means(c.workers[0]).replica.history.counts[1] > 50
    assert bytes_of(c, "partial") == 0


@pytest.mark.long(unless=["side0"])
@pytest.mark.parametrize("side", [[1], [0, 1]])
def test_the_sides_of_a_split_network_are_averaged_when_it_heals(side: list[int]) -> None:
    def learner(worker: Worker) -> None:
        wander(worker)
        if worker.me in side and 30 <= worker.context.clock.steps < 40:
            worker.slots.array[0] += 0.01

    edges = [edge for edge in combinations(range(4), 2) if (edge[0] in side) != (edge[1] in side)]
    c = make(4, learner, faults=[cut(i, j, 3.0, 20.0) for i, j in edges])
    assert (merged(c) - START).mean() == pytest.approx(0.1 * len(side) / 4, abs=0.012)
    assert c.merges[0].among == (0, 1, 2, 3)


@pytest.mark.long
@pytest.mark.parametrize("n", [2, 3])
@pytest.mark.parametrize("fault", ["sleep", "cut"])
def test_a_break_of_minutes_costs_no_whole_model(n: int, fault: str) -> None:
    """All steps add the same, so any mean of the two sides has each of them once."""

    def learner(worker: Worker) -> None:
        wander(worker)
        if 20 < c.now_s < 120:
            worker.slots.array[0] += 0.01

    faults = [pause(1, 5.0, 130.0)]
    if fault == "cut":
        faults = [cut(1, peer, 5.0, 130.0) for peer in range(n) if peer != 1]
    ledgers: Ledgers = {}
    c = make(n, learner, faults=faults, steps=330, ledgers=ledgers)
    assert (merged(c) - START).mean() == pytest.approx(0.01 * 100 / STEP_S, rel=0.05)
    assert bytes_of(c, "values", "partial") == 0
    assert audit(as_written(ledgers)).findings == []


def test_the_history_of_a_large_model_lasts_for_a_break(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is as large as the model, which takes twenty rounds of a fast link."""
    monkeypatch.setattr(history, "LEAST_ROOM", 0)
    values = 1 << 18
    initial = np.zeros((2, values), np.float32)
    limits = replace(LIMITS, chunk=values, dead_s=3.0)
    c = make(2, faults=[pause(1, 2.0, 62.0)], initial=initial, limits=limits, steps=140)
    c.run(66.0)
    assert means(c.workers[1]).replica.history.counts[0] > 120
    assert bytes_of(c, "values") == 0


@pytest.mark.parametrize("at_s", [2.0 + tenth / 10 for tenth in range(0, 10, 2)])
def test_a_worker_sends_again_after_it_has_read_the_model(at_s: float) -> None:
    """The store may be about to encode a piece of the common model that is given up."""
    c = make(steps=40, has_late_jobs=True).run(at_s)
    means(c.workers[1]).replica.discard_common_model()
    c.workers[1].jobs.finish()
    merged(c)
    assert means(c.workers[0]).replica.history.counts[1] > 20


def test_workers_that_begin_with_different_parameters_are_averaged() -> None:
    c = make(initial=START + np.array([[0.0], [1.0], [5.0]], np.float32))
    np.testing.assert_allclose(merged(c), all_steps([1.0] * 3) + 2, atol=0.5)


@in_both_modes
@pytest.mark.parametrize("steps", [1, 50])
def test_huge_changes_stay_out_and_all_workers_name_their_origin(
    steps: int, has_late_jobs: bool
) -> None:
    c = make(learner=descend, faults=[magnify(1, 15, 200.0, steps)], has_late_jobs=has_late_jobs)
    c.run(until=lambda c: c.now_s > 20)
    assert np.abs(common_model(c.workers[0]) - 1).mean() < 0.1
    for worker in c.workers.values():
        assert list(worker.context.stats.left_out) == ["1"]


class LateResults:
    """Delays the results of a worker's jobs in the `withheld` steps, as on a busy machine."""

    def __init__(self, worker: Worker, withheld: range) -> None:
        self._worker = worker
        self._withheld = withheld
        self._kept = deque[tuple[Any, ...]]()
        self._on_results = worker.jobs.on_results
        self._advance = worker.advance
        worker.jobs.on_results = self._keep  # type: ignore[method-assign,assignment]
        worker.advance = self._after_step  # type: ignore[method-assign,assignment]

    def _keep(self, *results: Any) -> None:
        self._kept.append(results)
        self._pass_on()

    def _after_step(self, steps: int, now_s: float) -> None:
        self._advance(steps, now_s)
        self._pass_on()

    def _pass_on(self) -> None:
        while self._kept and self._worker.context.clock.steps not in self._withheld:
            self._on_results(*self._kept.popleft())


@pytest.mark.long
@examples(15)
@given(n=st.integers(2, 3), first=st.integers(1, 20), count=st.integers(1, 90))
def test_steps_that_arrive_all_at_once_are_not_taken_for_a_huge_one(
    n: int, first: int, count: int
) -> None:
    def learner(worker: Worker) -> None:
        worker.slots.array[0] += 0.2

    c = make(n, learner, steps=120, limits=replace(LIMITS, chunk=VALUES, merges_whole=True))
    LateResults(c.workers[1], range(first, first + count))
    np.testing.assert_allclose(merged(c), START + 0.2 * 120, atol=0.01)
    for worker in c.workers.values():
        assert not worker.context.stats.left_out


@pytest.mark.parametrize(("n", "large_at", "withheld"), [(2, 2, 9), (2, 12, 14), (3, 12, 14)])
@pytest.mark.parametrize("is_shared", [True, False])
def test_a_large_change_is_judged_only_when_the_peers_have_measured_that_step(
    n: int, large_at: int, withheld: int, is_shared: bool
) -> None:
    """Worker 0 makes a large step. The others' communicators get that step late."""

    def learner(worker: Worker) -> None:
        is_large = worker.context.clock.steps + 1 == large_at and (is_shared or worker.me == 0)
        worker.slots.array[0] += 10.0 if is_large else 0.1

    c = make(n, learner, steps=60, limits=replace(LIMITS, chunk=VALUES, merges_whole=True))
    for me in range(1, n):
        LateResults(c.workers[me], range(large_at, large_at + withheld))
    moved = np.mean(merged(c) - START)
    assert (moved > 10) == is_shared
    for worker in c.workers.values():
        assert list(worker.context.stats.left_out) == ([] if is_shared else ["0"])


def changes_of(value: float, common_norm: float) -> Changes:
    """Return the unsent changes of a piece with four values, which are all equal."""
    integers = np.full(4, round(common_norm / 2 / UNIT))
    found = Difference(2 * value, np.full(4, value), integers, False, [])
    return Changes(0, 4, 0, Request(0, 0.0, 0), Encode(1, 0, Code.NONE), 1, [], found)


@pytest.mark.parametrize(
    ("size", "decision"), [(0.4, OutlierDecision.SEND), (1.0, OutlierDecision.DROP)]
)
def test_a_held_change_is_compared_with_the_changes_that_a_peer_has_made_then(
    size: float, decision: OutlierDecision
) -> None:
    """The peer is busy, and first reports at step 15. Its changes have fallen from 0.2 to 0.06."""

    def peer(step: int, change: float, usual: float) -> Any:
        report = Report(0, step, change, usual)
        return SimpleNamespace(report=report, recent=usual, stage=Stage.TRAINING)

    screen = OutlierScreen(1, pieces=1)
    screen.measure(0, changes_of(size, 0.5), step=1, written=False, planned=1)
    assert screen.decide(1, [peer(0, 0.0, 0.0)]) is OutlierDecision.HOLD
    assert screen.decide(15, [peer(15, 0.06, 0.2)]) is decision


@pytest.mark.parametrize("written", [False, True])
@pytest.mark.parametrize(
    ("size", "decision"), [(0.1, OutlierDecision.SEND), (1.0, OutlierDecision.HOLD)]
)
def test_steps_during_a_hold_are_not_taken_for_one_large_change(
    size: float, decision: OutlierDecision, written: bool
) -> None:
    """A script that constrains its weights has written to them in every step."""

    def peer(step: int, change: float) -> Any:
        report = Report(0, step, change, change, written=written and step > 0)
        return SimpleNamespace(report=report, recent=change, stage=Stage.TRAINING)

    screen = OutlierScreen(1, pieces=1)
    screen.measure(0, changes_of(0.1, 0.1), step=1, written=False, planned=1)
    assert screen.decide(1, [peer(0, 0.0)]) is OutlierDecision.HOLD
    assert screen.decide(15, [peer(15, 0.07)]) is OutlierDecision.SEND
    screen.measure(0, changes_of(16 * size, 1.5), step=16, written=written, planned=1)
    assert screen.decide(16, [peer(16, 0.07)]) is decision


@pytest.mark.parametrize("first_s", [0.03, 0.06, 0.1, 0.2])
def test_the_first_change_of_an_unchanged_script_is_not_held_until_a_heartbeat(
    first_s: float,
) -> None:
    """The first step is larger than the model, so worker 0 waits for a report of worker 1."""
    initial = np.tile(START / 100, (2, 1))
    c = make(2, descend, initial=initial, paces=[Pace(0.02), Pace(first_s)], steps=100)
    for worker in c.workers.values():
        worker.run_progress.training = Training(part=Part())
    held_s = 0.0
    for tick in range(1, 150):
        c.run(tick / 100)
        held_s += 0.01 * means(c.workers[0]).replica.screen.holds
    assert 0 < held_s < first_s + 0.2


@pytest.mark.parametrize(("share", "flushes"), [(0.0, False), (0.0, True), (0.5, True)])
def test_a_script_loses_no_training_to_a_peer_that_never_steps(share: float, flushes: bool) -> None:
    initial = np.tile(START / 100, (2, 1))
    c = make(2, descend, initial=initial, paces=[Pace(0.2), Pace(1000)], steps=50)
    c.workers[0].run_progress.training = Training(part=Part())
    c.workers[1].run_progress.training = Training(part=Part(share))
    c.run(2.05)
    if flushes:
        means(c.workers[0]).sender.flush(within_s=1)
    c.run(2.15)
    assert not means(c.workers[0]).replica.screen.holds
    assert means(c.workers[0]).replica.history.counts[0] > 0


def test_a_worker_that_diverges_slowly_is_left_out_when_the_others_have_calmed_down() -> None:
    """Its changes double with each step, and stay below eight times the first ones for long."""

    def learner(worker: Worker) -> None:
        descend(worker)
        if worker.me == 1 and 280 <= worker.context.clock.steps < 300:
            x = worker.slots.array[0]
            x += 1.5 * (x - 1)

    c = make(
        learner=learner, steps=310, paces=[Pace(0.1)] * 3, limits=replace(LIMITS, chunk=VALUES)
    )
    errors = [
        np.abs(common_model(c.run(at_s).workers[0]) - 1).mean() for at_s in np.arange(27, 31, 0.1)
    ]
    assert max(errors) < 0.3


@pytest.mark.parametrize("case", ["from the start", "newcomer", "resumed"])
def test_a_worker_that_still_learns_counts_when_the_others_have_converged(case: str) -> None:
    """Only worker 2 has data for the second half of the model, and its steps keep their size."""

    def learner(worker: Worker) -> None:
        converging, own = np.split(worker.slots.array[0], 2)
        converging += 0.1 * (1 - converging)
        if worker.me == 2:
            own += 0.1

    faults = {"newcomer": [kill(2, 0.05), rejoin(2, 30.0)], "resumed": [resume(30.0)]}
    options = {"steps": 400, "paces": [Pace(0.1)] * 3, "limits": replace(LIMITS, chunk=VALUES)}
    c = make(3, learner, faults=faults.get(case, []), checkpoint_every=20, **options)
    before = common_model(c.run(33.0).workers[0])
    learned = (merged(c) - before)[VALUES // 2 :]
    assert learned.min() > 0.1 * 60 / 3
    assert not any(each.context.stats.left_out for each in c.workers.values())


@pytest.mark.long(unless=["1.3"])
@pytest.mark.parametrize("slowest", [1.0, 1.3, 3.0])
def test_values_that_all_scripts_write_stay_as_written(slowest: float) -> None:
    written = set[int]()

    def learner(worker: Worker) -> None:
        worker.slots.array[0, 100:] += step_of(worker.me, worker.context.clock.steps, 100)
        if worker.context.clock.steps == 20:
            worker.slots.array[0, :100] = 0.0
            written.add(worker.me)

    def take_written(me: int) -> Callable[[range], bool]:
        def take(chunks: range) -> bool:
            found = me in written
            written.discard(me)
            return found

        return take

    paces = [Pace(STEP_S), Pace(STEP_S * 1.1), Pace(STEP_S * slowest)]
    c = make(learner=learner, paces=paces, limits=replace(LIMITS, chunk=VALUES))
    for worker in c.workers.values():
        worker.context.take_written = take_written(worker.me)
    np.testing.assert_allclose(merged(c)[:100], 0, atol=1e-6)
    assert not any(worker.context.stats.left_out for worker in c.workers.values())


@pytest.mark.parametrize("workers", [2, 3])
def test_steps_that_a_script_writes_without_an_optimizer_are_averaged(workers: int) -> None:
    """Only the first ones look like loaded weights, and replace the common model."""

    def learner(worker: Worker) -> None:
        worker.slots.array[0] += 0.1 * (1 + worker.me)

    c = make(workers, learner)
    for worker in c.workers.values():
        worker.context.take_written = lambda chunks: True
    mean_step = 0.1 * (1 + workers) / 2
    assert (merged(c) - START).mean() == pytest.approx(STEPS * mean_step, rel=0.05)
    assert means(c.workers[0]).replica.history.generation <= workers


@pytest.mark.long(unless=["True"])
@pytest.mark.parametrize("whole", [False, True])
def test_the_data_of_the_slowest_worker_do_not_decide_the_result(whole: bool) -> None:
    def learner(worker: Worker) -> None:
        x = worker.slots.array[0]
        x += 0.1 * ((worker.me == 2) - x)  # the others learn 0

    paces = [Pace(STEP_S), Pace(STEP_S), Pace(3 * STEP_S)]
    c = make(learner=learner, paces=paces, limits=replace(LIMITS, merges_whole=whole))
    assert merged(c).mean() == pytest.approx(1 / 3, abs=0.12)


def test_a_worker_that_leaves_sends_what_it_has_learned() -> None:
    c = make(steps=10, merge=False).run(4.0)
    leaving = c.workers[1]
    leaving.steps = leaving.context.clock.steps
    leaving.depart(10.0, c.now_s)
    c.run(20.0, until=lambda c: leaving.departure.done)
    assert leaving.departure.reached == [0, 2]
    assert leaving.context.stats.last_distance < 0.02


# the rate


@pytest.mark.long(unless=["60000-32768-0.1"])
@pytest.mark.parametrize("bits", [0.1, 0.5, 3.0])
@pytest.mark.parametrize(("values", "chunk"), [(60_000, 32_768), (120_000, 512)])
def test_workers_fill_their_uplinks_without_a_queue(bits: float, values: int, chunk: int) -> None:
    options = {"initial": np.zeros((3, values), np.float32), "limits": replace(LIMITS, chunk=chunk)}
    c = make(uplink_bps=bits * values / STEP_S, merge=False, steps=40, **options)
    c.network.header_bytes = 0
    before = c.run(5.0).workers[0].context.stats.bytes_sent
    delays_s = []
    while c.now_s < 15:
        receipt = means(c.run(c.now_s + 0.1).workers[2]).replica.others[0].meter.receipt
        delays_s.append(receipt.delay_s)
    used = 8 * (c.workers[0].context.stats.bytes_sent - before) / 10 / c.network.uplink_bps
    assert 0.75 < used < 1.05
    assert np.median(delays_s) < 1.1 * STEP_S


def test_a_slow_uplink_does_not_limit_what_the_others_send() -> None:
    values = 40_000
    options = {"initial": np.zeros((3, values), np.float32), "limits": replace(LIMITS, chunk=8192)}
    c = make(merge=False, steps=40, **options)
    link = c.network.link
    c.network.link = lambda pair: Link(0.04, 20_000) if pair[0] == 2 else link(pair)
    sent = [worker.context.stats.bytes_sent for worker in c.run(20.0).workers.values()]
    assert sent[0] > 0.8 * 40 * 2 * values * 1.8 / 8
    assert 0.7 < 8 * sent[2] / 20 / 40_000 < 1.05


@pytest.mark.long(unless=["1.0"])
@pytest.mark.parametrize("queue_s", [1.0, 2.0])
def test_a_queue_in_one_uplink_does_not_stop_the_others(queue_s: float) -> None:
    c = make(merge=False, steps=400, paces=[Pace(0.05, 0.1)] * 3).run(2.0)
    link = c.network.link
    c.network.link = lambda pair: Link(queue_s) if pair[0] == 2 else link(pair)
    stats = c.workers[0].context.stats
    before = stats.means
    c.run(8.0)
    assert stats.means - before > 0.8 * 6.0 / 0.05


def test_a_limit_of_the_bandwidth_is_kept() -> None:
    limits = replace(LIMITS, chunk=8192, bandwidth=2000.0)
    c = make(merge=False, initial=np.zeros((3, 40_000), np.float32), limits=limits).run(20.0)
    assert 1400 < c.workers[0].context.stats.bytes_sent / 20 < 2100


# what continuous means cannot do


@pytest.mark.parametrize(
    ("graph", "dynamics", "message"),
    [("ring", PlainGossip(), "an edge between every two"), ("complete", Diloco(), "no outer step")],
)
def test_other_graphs_and_dynamics_are_refused(graph: str, dynamics: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        cluster(family(graph, 4), dynamics, Continuous())


def test_a_parameter_beyond_the_range_of_the_integers_is_refused() -> None:
    c = make(initial=np.full((3, 4), 1e12)).run(5)
    assert ["1e+12, too large" in why for why in c.down.values()] == [True] * 3


@pytest.mark.long(unless=["nan"])
@pytest.mark.parametrize("value", [math.nan, math.inf, 1e30])
def test_a_worker_that_diverges_ends_alone(value: float) -> None:
    def spoil(c: Cluster) -> None:
        c.workers[1].slots.array[0, 3] = value

    fault = after_step(1, 20, replace(kill(1), act=spoil))
    c = make(learner=descend, faults=[fault])
    assert np.abs(merged(c) - 1).mean() < 0.05
    assert list(c.down) == [1]
    assert "diverged" in c.down[1]


@pytest.mark.parametrize("lost_after_s", [0.5, 1.0])
def test_a_worker_that_returns_for_the_merge_alone_has_no_result(lost_after_s: float) -> None:
    """Worker 0 waits in the merge, so worker 1 gives up its download. Then worker 0 dies too."""
    end_s = STEPS * STEP_S
    faults = [kill(1, end_s - 1), kill(2, end_s - 1), rejoin(1, end_s + 2)]
    faults.append(kill(0, end_s + 2 + lost_after_s))
    c = make(faults=faults, uplink_bps=4000, limits=replace(LIMITS, alone=True)).run(end_s + 60)
    assert c.workers[1].has_skipped_download
    assert "has lost all who had the model" in c.down[1]
