"""Means leave out a worker that would spoil them, and never a healthy one.

Workers minimise ½‖x − 1‖² with noisy gradients, so the error of a model is known.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.dynamics import Diloco, PlainGossip
from decent.observe.audit.balance import audit
from decent.schedule import Everyone
from decent.testing import Cluster, Limits, Network, Pace, cluster, kill, pause, rejoin, resume
from decent.topology import Link, family
from decent.worker import Packet, Worker
from decent.worker.codes import codecs
from decent.worker.means import screening
from decent.worker.pace import StepClock
from decent.worker.wire import frames
from decent.worker.wire import messages as m

from .common import examples
from .ledgers import Ledgers, as_written

VALUES = 96
STEPS = 80
LIMITS = Limits(chunk=32, silent_s=2.5, dead_s=6.0, beat_s=1.0)
DEFAULT = Diloco(momentum=0.5)
Act = Callable[[Any, int, int], object]
"""changes the parameters of a worker after a step: (parameters, worker, step)"""


def train(
    n: int = 3,
    act: Act = lambda x, me, step: None,
    lr: Callable[[int, int], float] = lambda me, step: 0.03,
    dynamics: Any = DEFAULT,
    graph: str = "complete",
    ends: dict[int, int] | None = None,
    **options: Any,
) -> Cluster:
    """Run to the merge, and check the audit. `ends` are the steps of workers with fewer."""
    noise = [np.random.default_rng(me) for me in range(n)]

    def learn(worker: Worker) -> None:
        x = worker.slots.array[0]
        step = worker.context.clock.steps
        x -= lr(worker.me, step) * (x - 1 + 0.3 * noise[worker.me].normal(size=VALUES))
        act(x, worker.me, step)

    ledgers: Ledgers = {}
    topology = family(graph, n)
    c = cluster(
        topology, dynamics, Everyone(10.0), steps=STEPS, learner=learn, ledgers=ledgers,
        initial=np.full((n, VALUES), 2.0), network=Network(topology, Link(0.05)),
        clock=StepClock, **{"limits": LIMITS, **options},
    )  # fmt: skip
    for me, steps in (ends or {}).items():
        c.workers[me].steps = steps
    with np.errstate(all="ignore"):
        c.run(3000.0)
        c.close()
    assert c.finished()
    for me in c.alive:
        np.testing.assert_array_equal(c.merges[me].result, c.merges[c.alive[0]].result)
    report = audit(as_written(ledgers))
    assert report.balanced, report.findings[:2]
    return c


def error(c: Cluster) -> float:
    """Return the root mean square error of the merged model; it is 1 at the start."""
    return float(np.sqrt(np.mean((c.merges[c.alive[0]].result - 1) ** 2)))


def named(c: Cluster, counter: str = "left_out") -> set[int]:
    return {int(each) for me in c.alive for each in getattr(c.workers[me].context.stats, counter)}


def adding(value: float, worker: int, first: int, last: int, where: Any = slice(None)) -> Act:
    def act(x: Any, me: int, step: int) -> None:
        if me == worker and first <= step <= last:
            x[where] += value * np.random.default_rng(step).choice([-1, 1], VALUES)[where]

    return act


GOOD = 0.15
"""an error that undisturbed runs stay below: they reach 0.03 with outer steps, and 0.09 without"""


@pytest.mark.parametrize(
    ("value", "n", "graph"), [(np.nan, 3, "complete"), (np.inf, 5, "ring"), (1e200, 3, "complete")]
)
def test_values_that_are_not_finite_end_only_their_worker(value: float, n: int, graph: str) -> None:
    c = train(n, adding(value, 0, 33, 33, where=slice(70, 71)), graph=graph)
    assert list(c.down) == [0]
    assert "worker 0's parameters are not finite" in c.down[0]
    assert error(c) < GOOD


@examples(10)
@given(
    st.sampled_from([(2, "complete"), (3, "complete"), (5, "ring")]),
    st.sampled_from([DEFAULT, PlainGossip()]),
    st.sampled_from(["exact", "int8"]),
    st.floats(2, 12),
    st.integers(0, STEPS - 1),
    st.sampled_from([0, 15, STEPS]),
    st.sampled_from([slice(None), slice(40, 41)]),
    st.sampled_from([0.7, 1.0, 1.5]),
)
def test_a_huge_change_is_left_out_and_its_worker_is_named(
    shape: tuple[int, str],
    dynamics: Any,
    codec: str,
    exponent: float,
    first: int,
    length: int,
    where: slice,
    step_s: float,
) -> None:
    n, graph = shape
    act = adding(3 * 10**exponent, 1, first, first + length, where)
    paces = [Pace(step_s if me == 1 else 1.0) for me in range(n)]
    c = train(n, act, dynamics=dynamics, graph=graph, codec=codecs.get(codec), paces=paces)
    assert not c.down
    assert named(c) == {1}
    assert error(c) < 2 * GOOD


@pytest.mark.parametrize("n", [2, 3])
def test_a_worker_that_was_dropped_counts_only_with_changes_like_the_others(n: int) -> None:
    """Adam's steps shrink after huge gradients, without becoming useful."""

    def act(x: Any, me: int, step: int) -> None:
        adding(1e3 if step < 25 else 0.4, 1, 0, STEPS)(x, me, step)

    assert error(train(n, act)) < 0.06


def test_a_worker_counts_again_after_one_huge_change() -> None:
    c = train(act=adding(1e6, 1, 22, 22))
    assert c.merges[0].verdict == m.Verdict()
    assert np.abs(c.merges[1].vector - 1).max() < 3 * GOOD


@examples(6)
@given(
    st.lists(st.sampled_from([1.0, 1.3, 5.0, 12.0]), min_size=2, max_size=4),
    st.sampled_from(["constant", "warm-up", "decay", "restart"]),
    st.sampled_from(["exact", "int8"]),
)
def test_healthy_workers_count_at_any_speed(steps_s: list[float], shape: str, codec: str) -> None:
    factor = {
        "constant": lambda step: 1.0,
        "warm-up": lambda step: (step + 1) / STEPS,
        "decay": lambda step: (1 - step / STEPS) ** 3,
        "restart": lambda step: (1 - step % 40 / 40) ** 3,
    }[shape]
    c = train(
        len(steps_s), lr=lambda me, step: 0.03 * factor(step), codec=codecs.get(codec),
        paces=[Pace(each) for each in steps_s], limits=replace(LIMITS, chunk=48, beat_s=2.0),
    )  # fmt: skip
    assert named(c) | named(c, "suspect") | named(c, "outdated") == set()


def test_restarts_late_in_a_run_raise_no_alarm() -> None:
    """The restarted workers do not know how large changes were at the highest learning rate."""
    faults = [kill(1, 51.0), rejoin(1, 52.0), kill(2, 61.0), rejoin(2, 62.0)]
    c = train(lr=lambda me, step: 0.1 * (1 - step / STEPS) ** 3, faults=faults)
    assert named(c) == set()


@pytest.mark.parametrize("n", [2, 3])
def test_a_slow_worker_that_diverges_after_the_end_of_the_others_is_left_out(n: int) -> None:
    paces = [Pace(3.0 if me == 1 else 1.0) for me in range(n)]
    c = train(n, adding(1e3, 1, 45, 50), paces=paces)
    assert named(c) == {1}
    assert error(c) < GOOD


def test_two_workers_with_unlike_learning_rates_both_count() -> None:
    """Nothing shows whether one rate is too high or the other too low."""
    c = train(2, lr=lambda me, step: 0.03 if me else 1e-5)
    assert (named(c), named(c, "suspect")) == (set(), {1})
    assert c.merges[1].weight == 1


def test_clip_limits_a_change_that_no_other_worker_shows_to_be_wrong() -> None:
    moved = {}
    for clip in (0.0, 0.1):
        codec = codecs.get("exact", clip=clip)
        c = train(2, adding(1e3, 1, 5, 5), lambda me, step: 0.0, PlainGossip(), codec=codec)
        moved[clip] = np.linalg.norm(c.merges[0].result - 2)
    assert moved[0.0] > 1e3
    assert moved[0.1] == pytest.approx(0.1, rel=0.1)


@pytest.mark.long(
    unless=[
        "0.0001--50.0-steps_s0",
        "0.0001--50.0-steps_s1",
        "0.0001-0.5-steps_s0",
        "0.0001-0.5-steps_s1",
        "0.0-0.5-steps_s0",
        "0.0-0.5-steps_s1",
    ]
)
@pytest.mark.parametrize("steps_s", [(1, 1), (1, 1.6), (1, 2, 3), (1, 1, 2, 2)])
@pytest.mark.parametrize(("stride", "value"), [(1e-4, -50.0), (1e-4, 0.5), (0.0, 0.5)])
def test_what_all_workers_write_stays_as_written(
    steps_s: tuple[float, ...], stride: float, value: float
) -> None:
    """They write at the same step, but not at the same time."""
    workers: dict[int, Worker] = {}
    written: dict[int, set[int]] = {}

    def load(x: Any, me: int, step: int) -> None:
        if step == 14:
            x[:] = value
            written[me] = set(range(workers[me].slots.chunks))

    def learn(worker: Worker) -> None:
        def take_written(chunks: range) -> bool:
            marks = written.get(worker.me, set())
            written[worker.me] = marks - {*chunks}
            return bool(marks & {*chunks})

        workers[worker.me] = worker
        worker.context.take_written = take_written
        worker.slots.array[0] += stride
        load(worker.slots.array[0], worker.me, worker.context.clock.steps)

    c = cluster(
        family("complete", len(steps_s)), DEFAULT, Everyone(10.0), steps=40, learner=learn,
        limits=LIMITS, initial=np.ones((len(steps_s), VALUES)), paces=[*map(Pace, steps_s)],
        clock=StepClock,
    )  # fmt: skip
    c.run(1000.0)
    np.testing.assert_allclose(c.merges[0].result, value, atol=100 * stride + 1e-12)
    assert named(c) == set()


@pytest.mark.parametrize("ends", [{0: 8}, {0: 25}, {0: 8, 1: 40}])
def test_a_worker_that_is_done_early_does_not_spoil_the_merge(ends: dict[int, int]) -> None:
    c = train(len(ends) + 1, ends=ends)
    assert named(c, "outdated") == {*ends}
    np.testing.assert_allclose(c.merges[0].result, c.merges[len(ends)].vector)


def test_workers_with_fewer_steps_count_if_all_end_at_the_same_time() -> None:
    c = train(2, ends={0: STEPS // 4}, paces=[Pace(4.0), Pace(1.0)])
    assert [c.merges[me].weight for me in c.alive] == [1, 1]


@pytest.mark.parametrize(
    "faults", [[pause(1, 12.0, 45.0)], [kill(1, 12.0), rejoin(1, 57.0)]], ids=["sleep", "restart"]
)
def test_a_worker_that_returns_does_not_pull_the_model_back(faults: list[Any]) -> None:
    errors = []

    def note(x: Any, me: int, step: int) -> None:
        if me == 0 and step % 10 == 5:
            errors.append(float(np.sqrt(np.mean((x - 1) ** 2))))

    train(act=note, lr=lambda me, step: 0.02, faults=faults, checkpoint_every=5)
    assert errors == sorted(errors, reverse=True)


def test_means_continue_while_a_worker_is_silent() -> None:
    c = train(faults=[pause(1, 12.0, 200.0)], limits=replace(LIMITS, dead_s=500.0))
    assert c.workers[0].context.stats.means >= 7
    assert c.merges[0].among == (0, 1, 2)


@examples(15)
@given(st.integers(0, 2), st.floats(9.9, 10.4))
def test_a_worker_that_falls_silent_in_a_mean_changes_no_sum(worker: int, at_s: float) -> None:
    topology = family("complete", 3)
    c = cluster(
        topology, PlainGossip(), Everyone(10.0), 8, merge=False, limits=replace(LIMITS, chunk=2),
        network=Network(topology, Link(0.05)), faults=[pause(worker, at_s, 4.5)],
    )  # fmt: skip
    start = c.total()
    c.run(19.5)
    np.testing.assert_allclose(c.total(), start, atol=1e-12)


@pytest.mark.long(unless=["40.0"])
@pytest.mark.parametrize("at_s", [38.9, 39.3, 39.6, 39.8, 40.0])
def test_a_worker_takes_no_part_in_a_mean_while_it_reads_the_model(at_s: float) -> None:
    """It would contribute its initial values, and add the mean's difference to what it has read."""
    largest = []

    def note(x: Any, me: int, step: int) -> None:
        if step > 35:
            largest.append(np.abs(x - 1).max())

    limits = replace(LIMITS, chunk=8, window=1)
    train(act=note, faults=[kill(2, 5.0), rejoin(2, at_s)], limits=limits)
    assert max(largest) < 0.5


def test_a_worker_that_joins_does_not_get_a_huge_change() -> None:
    c = train(4, adding(1e3, 0, 21, STEPS), faults=[kill(3, 5.0), rejoin(3, 44.0)])
    assert named(c) == {0}
    assert error(c) < GOOD


@pytest.mark.long(unless=["30.2"])
@pytest.mark.parametrize("at_s", [30.1, 30.2, 40.15, 46.0])
def test_a_resumed_run_remembers_what_it_leaves_out(at_s: float) -> None:
    c = train(act=adding(1e3, 1, 21, STEPS), faults=[resume(at_s)], checkpoint_every=1)
    assert named(c) == {1}
    assert error(c) < GOOD


@pytest.mark.parametrize(
    ("changes", "degree", "dropped"),
    [
        ((1, 1, 7), m.Degree.ORDINARY, ()),
        ((1, 1, 9), m.Degree.ORDINARY, (2,)),
        ((1, 1, 5), m.Degree.ABRUPT, (2,)),
        ((1, 1, 3), m.Degree.SUSPENDED, (2,)),
        ((1, 1, 1e6), m.Degree.SLIGHT, ()),
        ((0, 0, 1e6), m.Degree.ABRUPT, ()),
        ((1, 9, 9), m.Degree.ABRUPT, ()),
    ],
)
def test_how_far_is_too_far(changes: Any, degree: m.Degree, dropped: tuple[int, ...]) -> None:
    reports = [m.Report(me, 100, change) for me, change in enumerate(changes[:-1])]
    reports.append(m.Report(2, 100, changes[-1], degree=degree))
    assert screening.find_excluded_from_merge(reports).dropped == dropped


def test_the_only_worker_that_has_trained_waits_in_a_mean_but_counts_in_the_merge() -> None:
    reports = [m.Report(0, 0, 0.0), m.Report(1, 10, 5.0, degree=m.Degree.ABRUPT)]
    assert screening.find_excluded_from_mean(reports).held == (1,)
    assert not screening.find_excluded_from_merge(reports).leaves_out(1)


@pytest.mark.parametrize(("change", "held"), [(0.1, ()), (3.0, (0,))])
def test_a_late_first_report_with_a_write_waits_only_if_it_is_larger_than_usual(
    change: float, held: tuple[int, ...]
) -> None:
    """A script that constrains its weights writes after each step, and has replaced nothing."""
    late = m.Report(0, 7, change, written=True)
    prompt = m.Report(1, 7, 0.0, usual=0.2, degree=m.Degree.SLIGHT)
    assert screening.find_excluded_from_mean([late, prompt]).held == held


def test_the_reports_of_any_number_of_workers_fit_into_a_message() -> None:
    most = 2**32 - 1
    reports = [
        m.Report(me, most, float(me), 1.0, m.Degree.ABRUPT, True, True, most, most, most)
        for me in range(10_000)
    ]
    sent = screening.largest_change_reports(reports)
    ready = m.Ready(src=1, dst=0, epoch=0, round=0, dead=(), reports=sent)
    packet = frames.decode(frames.encode(Packet(ready), "run"), "run", np.dtype("f4"), 1)
    assert packet.message.reports[0] == reports[-1]


def test_a_late_change_is_compared_with_the_present_ones() -> None:
    """It is no larger than those at the start, but the decayed learning rate cannot repair it."""

    def report(worker: int, change: float, degree: m.Degree, step: int = 1000) -> m.Report:
        return m.Report(worker=worker, step=step, change=change, usual=1.0, degree=degree)

    others = [report(worker, 0.01, m.Degree.ORDINARY) for worker in range(3)]
    for degree in (m.Degree.ABRUPT, m.Degree.SUSPENDED):
        assert screening.find_excluded_from_mean([*others, report(3, 1.0, degree)]).held == (3,)
        assert screening.find_excluded_from_mean([*others, report(3, 0.02, degree)]).held == ()
        assert (
            screening.find_excluded_from_mean([*others, report(3, 1.0, degree, step=500)]).held
            == ()
        )
