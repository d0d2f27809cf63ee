"""Workers whose data oppose each other, in virtual time."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.schedule import stream
from decent.testing import Cluster, Pace
from decent.worker import Worker
from decent.worker.continuous import drift
from decent.worker.handover import Handover
from decent.worker.slots import Array
from decent.worker.wire.messages import Training

from .common import examples
from .test_continuous import LIMITS, START, STEP_S, STEPS, VALUES, make, means, merged, step_of

WORKERS = 3
AWAY = stream(0, "away").normal(size=(WORKERS, VALUES))
AWAY -= AWAY.mean(0)
CURVATURES = stream(0, "curvatures").uniform(0.2, 1.0, (WORKERS, VALUES))
OPTIMUM = START + 0.5
OWN_OPTIMA = OPTIMUM + 5 * AWAY / CURVATURES
"""of each worker's quadratic function. The sum of their gradients is 0 at `OPTIMUM`"""


class Late(Handover):
    lag = 0


class Descent:
    """SGD on each worker's function, with a model that follows the parameters `lag` steps late."""

    def __init__(self, lr: float, lag: int, momentum: float = 0.0) -> None:
        self._lr = lr
        self._lag = lag
        self._momentum = momentum
        self._velocity = np.zeros((WORKERS, VALUES))
        self._moved = np.zeros((WORKERS, VALUES))
        self._without_steps: list[list[Array]] = [[START] * lag for _ in range(WORKERS)]

    def __call__(self, worker: Worker) -> None:
        me = worker.me
        x = worker.slots.array[0]
        self._without_steps[me].append(x - self._moved[me])
        model = self._without_steps[me].pop(0) + self._moved[me]
        gradient = CURVATURES[me] * (model - OWN_OPTIMA[me])
        self._velocity[me] = self._momentum * self._velocity[me] - self._lr * gradient
        self._moved[me] += self._velocity[me]
        x += self._velocity[me]


def private(learner: Callable[[Worker], None], lag: int, **options: object) -> Cluster:
    c = make(WORKERS, learner, **options)
    for worker in c.workers.values():
        worker.run_progress.training = Training(data=2 + worker.me)
        worker.context.handover = late = Late()
        late.lag = lag
    return c


def rounds_aside(c: Cluster) -> list[int]:
    return [worker.context.stats.drift_rounds for worker in c.workers.values()]


def error_of(lr: float, lag: int, momentum: float, corrects: bool) -> float:
    limits = replace(LIMITS, chunk=VALUES, corrects_drift=corrects)
    c = private(Descent(lr, lag, momentum), lag, steps=300, limits=limits)
    return float(np.std(merged(c) - OPTIMUM))


def oppose(worker: Worker) -> None:
    worker.slots.array[0] += 0.03 * AWAY[worker.me] + step_of(worker.me, worker.context.clock.steps)


@pytest.mark.parametrize("lag", [0, 1, 2])
def test_the_model_ends_nearer_to_the_optimum_of_all_data(lag: int) -> None:
    assert error_of(0.1, lag, 0.0, corrects=True) < error_of(0.1, lag, 0.0, corrects=False) / 2


@pytest.mark.parametrize("lag", [1, 2])
@pytest.mark.parametrize(("lr", "momentum"), [(0.5, 0.0), (1.0, 0.0), (0.03, 0.9), (0.3, 0.9)])
def test_a_high_rate_stays_stable(lr: float, momentum: float, lag: int) -> None:
    before = error_of(lr, lag, momentum, corrects=False)
    assert error_of(lr, lag, momentum, corrects=True) < 1.2 * before


@examples(6)
@given(st.integers(0, 2), st.sampled_from([None, 4000.0]), st.integers(0, 1000))
def test_what_is_set_aside_is_not_lost(lag: int, uplink_bps: float | None, seed: int) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(drift, "GAIN", 1.0)
        patch.setattr("decent.worker.continuous.sender.Sender._delay", lambda _: 1.0)
        limits = replace(LIMITS, merges_whole=True)
        c = private(oppose, lag, limits=limits, uplink_bps=uplink_bps, seed=seed)
        noise = sum(step_of(me, step) for me in range(WORKERS) for step in range(STEPS))
        np.testing.assert_allclose(merged(c), START + noise / WORKERS, atol=1e-4)
    assert min(rounds_aside(c)) > 10
    assert not any(means(worker).replica.aside for worker in c.workers.values())


def test_noise_is_no_drift() -> None:
    def wander(worker: Worker) -> None:
        worker.slots.array[0] += step_of(worker.me, worker.context.clock.steps)

    c = private(wander, 1)
    merged(c)
    assert rounds_aside(c) == [0] * WORKERS


def test_nothing_is_set_aside_with_the_same_data_or_a_slow_worker() -> None:
    same = make(WORKERS, oppose)
    slow = private(oppose, 1, paces=[Pace(STEP_S), Pace(STEP_S), Pace(4 * STEP_S)])
    for c in (same, slow):
        merged(c)
        assert rounds_aside(c) == [0] * WORKERS
