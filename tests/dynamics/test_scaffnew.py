"""Scaffnew corrects local steps for the difference between the workers' data."""

from typing import Any

import numpy as np
import pytest
from cli.conftest import decent

from decent.dynamics import PlainGossip, Scaffnew
from decent.schedule import Everyone
from decent.testing import Limits, cluster
from decent.topology import family
from decent.worker import Worker

OPTIMA, CURVES = np.array([[4.0], [-1.0], [-6.0]]), np.array([1.0, 0.2, 0.5])
RATE, EVERY = 0.2, 10


def learner(worker: Worker) -> None:
    """A step of plain descent on ½ c (x − x*)², with the residual that the system asks for."""
    x, me = worker.slots.array, worker.me
    gradient = CURVES[me] * (x[0] - OPTIMA[me])
    x[0] -= RATE * (gradient + worker.slots.system.relative.residual @ x)


def far(dynamics: Any) -> float:
    """Return the final distance from the optimum of the sum."""
    c = cluster(
        family("complete", 3), dynamics, Everyone(EVERY), initial=np.zeros((3, 1)), steps=1200,
        learner=learner, merge=False, limits=Limits(beat_s=20.0, silent_s=100.0, dead_s=300.0),
    )  # fmt: skip
    c.run(1199.9)
    optimum = (CURVES[:, None] * OPTIMA).sum(0) / CURVES.sum()
    return float(np.mean([abs(worker.slots.array[0] - optimum) for worker in c.workers.values()]))


def test_it_reaches_the_common_optimum_and_local_steps_do_not() -> None:
    assert far(PlainGossip()) > 0.3
    assert far(Scaffnew(RATE, EVERY)) < 1e-3


@pytest.mark.parametrize(
    "command",
    [
        ("simulate",),
        ("simulate", "--method", "ideal"),
        pytest.param(("launch",), marks=pytest.mark.real),
    ],
)
def test_it_needs_the_learning_rate(command: tuple[str, ...]) -> None:
    words = ("-n", "2", "--set", "steps=5", "--set", "dynamics=scaffnew", "--set", "task.lr=0.05")
    odd = decent(*command, *words)
    assert odd.exit_code == 2
    assert "Set dynamics.step=0.05" in odd.stderr
