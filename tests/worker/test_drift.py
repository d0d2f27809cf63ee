"""Workers whose data oppose each other, in virtual time."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent import config as configs
from decent.errors import ScheduleError
from decent.observe.audit.balance import audit
from decent.schedule import Continuous, stream
from decent.store import ModelStore
from decent.store.feedback import Feedback
from decent.testing import Cluster, Pace, kill, resume
from decent.transport import configured
from decent.worker import Driver, Worker
from decent.worker.context import Stats
from decent.worker.continuous import drift, step_size
from decent.worker.wire.messages import Training

from .common import examples, in_both_modes
from .ledgers import Ledgers, as_written
from .test_continuous import LIMITS, START, STEP_S, STEPS, VALUES, make, means, merged, step_of

WORKERS = 3
LONG = 300
CORRECTED = Continuous(correct_drift=True)
AWAY = stream(0, "away").normal(size=(WORKERS, VALUES))
AWAY -= AWAY.mean(0)
CURVATURES = stream(0, "curvatures").uniform(0.2, 1.0, (WORKERS, VALUES))
OPTIMUM = START + 0.5
OWN_OPTIMA = OPTIMUM + 5 * AWAY / CURVATURES
"""of each worker's quadratic function. The sum of their gradients is 0 at `OPTIMUM`"""


class Descent:
    """SGD on each worker's function."""

    def __init__(self, lr: float, momentum: float = 0.0) -> None:
        self._lr = lr
        self._momentum = momentum
        self._velocity = np.zeros((WORKERS, VALUES))

    def __call__(self, worker: Worker) -> None:
        me = worker.me
        x = worker.slots.array[0]
        gradient = CURVATURES[me] * (x - OWN_OPTIMA[me])
        self._velocity[me] = self._momentum * self._velocity[me] - gradient
        rate = self._lr * worker.context.stats.lr_factor * (1 - worker.context.clock.steps / LONG)
        x += rate * self._velocity[me]


def private(
    learner: Callable[[Worker], None], has_late_jobs: bool = True, **options: object
) -> Cluster:
    c = make(WORKERS, learner, has_late_jobs=has_late_jobs, **({"schedule": CORRECTED} | options))
    for worker in c.workers.values():
        worker.run_progress.training = Training(data=2 + worker.me)
        means(worker).replica.step_size.power = 0.5
    return c


def rounds_aside(c: Cluster) -> list[int]:
    return [worker.context.stats.drift_rounds for worker in c.workers.values()]


def sites(learner: Callable[[Worker], None]) -> Cluster:
    c = private(learner, schedule=Continuous())
    for worker in c.workers.values():
        means(worker).replica.drift.is_detected = True
    return c


def error_of(lr: float, has_late_jobs: bool, momentum: float, corrects: bool) -> float:
    limits = replace(LIMITS, chunk=VALUES)
    schedule = CORRECTED if corrects else Continuous(correct_drift=False)
    c = private(Descent(lr, momentum), has_late_jobs, steps=LONG, limits=limits, schedule=schedule)
    return float(np.std(merged(c) - OPTIMUM))


def oppose(worker: Worker) -> None:
    worker.slots.array[0] += 0.03 * AWAY[worker.me] + step_of(worker.me, worker.context.clock.steps)


@pytest.mark.long
def test_with_late_gradients_the_model_ends_nearer_to_the_optimum() -> None:
    assert error_of(0.1, True, 0.5, corrects=True) < 0.9 * error_of(0.1, True, 0.5, corrects=False)


@pytest.mark.long
@pytest.mark.parametrize(
    ("lr", "momentum", "has_late_jobs"),
    [
        *((0.01, 0.9, False), (0.03, 0.9, True), (0.1, 0.9, True), (0.3, 0.9, True)),
        *((0.5, 0.0, True), (1.0, 0.0, True), (1.0, 0.5, True)),
    ],
)
def test_the_correction_does_no_harm(lr: float, momentum: float, has_late_jobs: bool) -> None:
    """On a quadratic function the uncorrected method converges too, as its rate falls. At the same
    rate, the correction gains nothing. tests/quality checks a network, where it does."""
    before = error_of(lr, has_late_jobs, momentum, corrects=False)
    assert error_of(lr, has_late_jobs, momentum, corrects=True) < 1.2 * before


@in_both_modes
@examples(6)
@given(st.sampled_from([None, 4000.0]), st.integers(0, 1000))
def test_what_is_set_aside_is_not_lost(
    has_late_jobs: bool, uplink_bps: float | None, seed: int
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(drift, "LR_FACTOR", 1.0)  # `oppose` has no rate to lower
        patch.setattr(drift, "DELAY_TO_BEGIN", 10.0)
        patch.setattr(drift, "DELAY_TO_END", 10.0)
        patch.setattr(Feedback, "_shorten", lambda *arguments: None)
        patch.setattr(step_size, "MOST_SCALE", 1.0)
        limits = replace(LIMITS, merges_whole=True)
        c = private(oppose, has_late_jobs, limits=limits, uplink_bps=uplink_bps, seed=seed)
        noise = sum(step_of(me, step) for me in range(WORKERS) for step in range(STEPS))
        np.testing.assert_allclose(merged(c), START + noise / WORKERS, atol=1e-4)
    assert min(rounds_aside(c)) > 10
    assert not any(means(worker).replica.state()["aside"] for worker in c.workers.values())


@pytest.mark.long(unless=["killed"])
@pytest.mark.parametrize("faults", [[resume(12.0)], [kill(2, 12.0)]], ids=["resumed", "killed"])
def test_a_fault_during_the_correction_leaves_a_sound_model(faults: list[Any]) -> None:
    def learn(worker: Worker) -> None:
        worker.run_progress.training = Training(data=2 + worker.me)
        means(worker).replica.step_size.power = 0.5
        x = worker.slots.array[0]
        x += 0.1 * worker.context.stats.lr_factor * (START + AWAY[worker.me] - x)

    ledgers: Ledgers = {}
    c = make(WORKERS, learn, schedule=CORRECTED, faults=faults, checkpoint_every=7, ledgers=ledgers)
    model = merged(c)
    assert np.std(model - START - AWAY[[*c.alive]].mean(0)) < 0.2
    assert rounds_aside(c)[0] > 40
    assert audit(as_written(ledgers)).findings == []


def test_noise_is_no_drift() -> None:
    def wander(worker: Worker) -> None:
        worker.slots.array[0] += step_of(worker.me, worker.context.clock.steps)

    c = sites(wander)
    merged(c)
    assert rounds_aside(c) == [0] * WORKERS


@pytest.mark.parametrize("power", [0.5, 1.0], ids=["SGD", "Adam"])
def test_sites_that_oppose_each_other_begin_to_correct(power: float) -> None:
    c = sites(oppose)
    for worker in c.workers.values():
        means(worker).replica.step_size.power = power
    merged(c)
    assert min(rounds_aside(c)) > 10


def test_opposition_near_the_end_begins_nothing() -> None:
    def oppose_late(worker: Worker) -> None:
        worker.run_progress.training = Training(STEPS, data=2 + worker.me)
        steps = worker.context.clock.steps
        worker.slots.array[0] += step_of(worker.me, steps)
        if steps > STEPS / 2:
            worker.slots.array[0] += 0.03 * AWAY[worker.me]

    c = sites(oppose_late)
    merged(c)
    assert means(c.workers[0]).replica.step_size.opposition > drift.OPPOSED
    assert rounds_aside(c) == [0] * WORKERS


def test_the_counters_of_the_former_advice_are_left_out_of_a_checkpoint() -> None:
    stats = Stats()
    stats.restore({"drift_rounds": 3, "opposed_rounds": 7, "wants_drift_correction": True})
    assert stats == Stats(drift_rounds=3)


@pytest.mark.parametrize(
    ("words", "is_wanted", "is_detected"),
    [
        ([], False, False),
        (["work.data=private"], False, True),
        (["work.data=private", "schedule.correct_drift=auto"], False, True),
        (["work.data=private", "schedule.correct_drift=false"], False, False),
        (["schedule.correct_drift=true"], True, False),
    ],
)
def test_only_sites_decide_by_themselves(
    words: list[str], is_wanted: bool, is_detected: bool
) -> None:
    config = configs.load(None, ["workers=2", "averaging=all", *words])
    dynamics = config.make_dynamics()
    settings = configured.run_settings(config, VALUES, 4, remote=False)
    schedule = config.make_schedule()
    state = dynamics.initial(START)
    driver = Driver(store=ModelStore.of_array(state[0]))
    worker = Worker(0, config.make_topology(), dynamics, schedule, state, settings, driver)
    found = means(worker).replica.drift
    assert (found.is_wanted, found.is_detected) == (is_wanted, is_detected)


def test_a_run_that_began_to_correct_by_itself_goes_on_after_a_resume() -> None:
    """0.5.0 had no key, and stored the decision in its checkpoints."""
    c = private(oppose, schedule=Continuous()).run(5.0)
    for worker in c.workers.values():
        means(worker).restore(means(worker).state() | {"drifts": True})
    merged(c)
    assert min(rounds_aside(c)) > 10


def test_the_correction_is_refused_if_rates_must_stay() -> None:
    with pytest.raises(ScheduleError, match="scale_lr=false"):
        Continuous(scale_lr=False, correct_drift=True)


def test_an_unknown_value_of_the_key_is_refused() -> None:
    with pytest.raises(ScheduleError, match="cannot be 'yes'"):
        configs.load(None, ["schedule.correct_drift=yes"]).make_schedule()


@pytest.mark.long
def test_nothing_is_set_aside_where_that_does_not_help() -> None:
    same, fixed_rate, clamped = (private(oppose) for _ in range(3))
    for me in range(WORKERS):
        same.workers[me].run_progress.training = Training(data=1)
        means(fixed_rate.workers[me]).replica.step_size.power = 0.0
        clamped.workers[me].context.take_written = lambda chunks: True
    slow = private(oppose, paces=[Pace(STEP_S), Pace(STEP_S), Pace(4 * STEP_S)])
    for c in (same, fixed_rate, clamped, slow):
        merged(c)
        assert rounds_aside(c) == [0] * WORKERS
