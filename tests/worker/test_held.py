"""A worker holds its own part of an update, so that a slow link does not set it back."""

from dataclasses import replace

import numpy as np
import pytest

from decent.dynamics import PlainGossip
from decent.schedule import Continuous
from decent.testing import Network, Pace, cluster
from decent.topology import Link, family
from decent.worker import Worker
from decent.worker.continuous.replica import Replica
from decent.worker.pace import StepClock

from .test_continuous import LIMITS, START, merged

STEP = 0.01
STEP_S = 0.1


def steps_behind(n: int, delay_steps: float) -> float:
    """Return how far workers that all make the same step lag behind one machine, on average."""
    lags = []

    def learner(worker: Worker) -> None:
        x = worker.slots.array[0]
        if 40 <= worker.context.clock.steps < 60:
            lags.append(worker.context.clock.steps - np.mean(x - START) / STEP)
        x += STEP

    topology = family("complete", n)
    c = cluster(
        topology,
        PlainGossip(),
        Continuous(),
        network=Network(topology, Link(delay_steps * STEP_S)),
        clock=StepClock,
        learner=learner,
        initial=np.tile(START, (n, 1)),
        steps=70,
        limits=replace(LIMITS, chunk=len(START)),
        paces=[Pace(STEP_S, 0.02)] * n,
    )
    np.testing.assert_allclose(merged(c), START + 70 * STEP, atol=STEP / 10)
    return float(np.mean(lags))


@pytest.mark.long(unless=["4.5-2"])
@pytest.mark.parametrize("n", [2, 4])
@pytest.mark.parametrize("delay_steps", [2.3, 4.5])
def test_workers_keep_up_with_one_machine(
    n: int, delay_steps: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert abs(steps_behind(n, delay_steps)) < 0.4
    monkeypatch.setattr(Replica, "_hold", lambda *arguments: False)
    assert steps_behind(n, delay_steps) > 0.4 * delay_steps
