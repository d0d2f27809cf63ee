"""A merge uses the current x, or its limit under drift alone."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decent.dynamics import Acid, Dadao, Dynamics, PlainGossip, System
from decent.errors import DynamicsError
from decent.schedule import Poisson
from decent.testing import Limits, Pace, cluster
from decent.topology import family
from decent.worker import Worker
from decent.worker.slots import Slots

RING = family("ring", 5, rate=0.8)


@settings(deadline=None, max_examples=50, derandomize=True)
@given(st.floats(0.01, 100), st.floats(0.01, 1))
def test_drift_comes_to_rest_at_what_it_conserves(chi_1: float, share: float) -> None:
    system = Acid().system(chi_1, share * chi_1)
    assert system.rest is not None
    still = share > 1 - 1e-9
    np.testing.assert_allclose(
        system.rest, np.eye(2) if still else np.full((2, 2), 0.5), atol=1e-12
    )
    relative = system.relative.rest
    assert relative is not None
    expected = system.basis @ system.rest @ np.linalg.inv(system.basis)
    np.testing.assert_allclose(relative, expected, atol=1e-12)


@pytest.mark.parametrize(
    ("dynamics", "rests"), [(PlainGossip(), True), (Acid(), True), (Dadao(mu=0.1, L=1.0), False)]
)
def test_a_drift_without_a_limit_is_refused(dynamics: Dynamics, rests: bool) -> None:
    system = dynamics.system(2.0, 1.0)
    slots = Slots(dynamics.initial(np.arange(3.0)), system, 2)
    if rests:
        slots.settle_momentum()
        np.testing.assert_allclose(slots.array[0], np.arange(3.0))
    else:
        with pytest.raises(DynamicsError, match="come to rest"):
            slots.settle_momentum()


def test_flows_without_a_limit_have_no_rest() -> None:
    zero, one = np.zeros(2), np.array([1.0, 0.0])
    for flow in ([[0.0, 1.0], [-1.0, 0.0]], [[0.0, 1.0], [0.0, 0.0]], [[1.0, 0.0], [0.0, 0.0]]):
        assert System(("a", "b"), np.array(flow), one, zero, -one, one, one / 2).rest is None


@pytest.mark.long(unless=["True"])
@pytest.mark.parametrize("at_rest", [False, True])
def test_the_merge_of_workers_with_different_speeds(at_rest: bool) -> None:
    """Σ(x + x̃) changes by gradients only; the mean of x is not half of it."""
    moved = np.zeros(6)

    def learner(worker: Worker) -> None:
        step = 0.1 * np.cos(worker.me + worker.context.clock.steps + np.arange(6))
        worker.slots.array[0] += step
        moved[:] += step

    c = cluster(
        RING, Acid(), Poisson(), 6, steps=25, learner=learner, seed=3,
        paces=[Pace(0.3 * 2.0**me) for me in range(5)], limits=Limits(chunk=4),
    )  # fmt: skip
    start = sum(worker.slots.in_original_basis().sum(0) for worker in c.workers.values()) / 2
    for worker in c.workers.values():
        worker.reductions.freeze = worker.slots.settle_momentum if at_rest else worker.slots.freeze
    c.run(500.0)
    assert c.finished()
    off = np.abs(5 * c.merges[0].result - (start + moved)).max()
    assert off < 1e-9 if at_rest else off > 1e-3
