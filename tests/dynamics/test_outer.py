"""Methods with outer steps equal those of their papers, round by round."""

from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from decent.dynamics import Array, Diloco, Gasloc, Noloco, System, exchange
from decent.errors import DynamicsError
from decent.testing import systems

ROUNDS, WORKERS, SIZE = 6, 4, 3
RATES = {"lr": st.floats(0.1, 1.5), "momentum": st.floats(0.0, 0.95)}


def phases(seed: int) -> np.ndarray[Any, Any]:
    """[ROUNDS, WORKERS, SIZE]: what the local steps of each phase come to."""
    return np.random.default_rng(seed).normal(size=(ROUNDS, WORKERS, SIZE))


@given(st.builds(Diloco, **RATES), st.integers(0, 99))
def test_diloco_equals_sgd_on_the_mean_difference(method: Diloco, seed: int) -> None:
    """As published: torch.optim.SGD with Nesterov's momentum, on θ − mean_i θ_i."""
    theta = torch.nn.Parameter(torch.zeros(SIZE, dtype=torch.float64))
    outer = torch.optim.SGD([theta], method.lr, method.momentum, nesterov=method.momentum > 0)
    system = method.system(1.0, 1.0)
    states = np.stack([method.initial(np.zeros(SIZE))] * WORKERS)
    for steps in phases(seed):
        theta.grad = -torch.from_numpy(steps.mean(0))
        outer.step()
        states[:, 0] += steps
        states[:, 0] += states[:, 0].mean(0) - states[:, 0]  # an exchange of all with all
        states = system.outer @ states
        for state in states:
            np.testing.assert_allclose(state[0], theta.detach().numpy(), rtol=0, atol=1e-12)
            np.testing.assert_array_equal(state[0], state[1])


def after_round(system: System, states: Array, steps: Array, partner: Array) -> Array:
    """Return states after local `steps`, an exchange with each `partner`, and the outer step."""
    states[:, 0] += steps
    for one, other in enumerate(partner):
        if one < other:
            exchange(system, states[one], states[other])
    return system.outer @ states


@given(st.builds(Noloco, pull=st.floats(0.1, 1.5), **RATES), st.integers(0, 99))
def test_noloco_equals_the_method_of_rounds(method: Noloco, seed: int) -> None:
    """m_i ← μ m_i + ε mean(θ − φ) + π (mean(φ) − φ_i), over i and its partner; φ_i ← φ_i + m_i."""
    eps, mu, pull = method.lr, method.momentum, method.pull
    system = method.system(1.0, 1.0)
    states = np.stack([method.initial(np.zeros(SIZE)) for _ in range(WORKERS)])
    phi, m = np.zeros((WORKERS, SIZE)), np.zeros((WORKERS, SIZE))
    for k, steps in enumerate(phases(seed)):
        partner = np.arange(WORKERS) ^ (1 + k % 3)
        sent = eps * steps + pull * phi
        m = mu * m + (sent + sent[partner]) / 2 - pull * phi
        phi = phi + m
        states = after_round(system, states, steps, partner)
        np.testing.assert_allclose(states[:, 0], phi, rtol=0, atol=1e-10)


@given(st.builds(Gasloc, pull=st.floats(0.1, 1.5), **RATES), st.integers(0, 99))
def test_gasloc_equals_the_published_recursion(method: Gasloc, seed: int) -> None:
    """w ← (I − αΛ)(θ + ε g), θ ← w + μ (w − w₋), Λ = (I − P)/2 of disjoint pairs P."""
    system = method.system(1.0, 1.0)
    states = np.stack([method.initial(np.zeros(SIZE)) for _ in range(WORKERS)])
    theta, last = np.zeros((WORKERS, SIZE)), np.zeros((WORKERS, SIZE))
    for k, steps in enumerate(phases(seed)):
        partner = np.arange(WORKERS) ^ (1 + k % 3)
        w = theta + method.lr * steps
        w = w - method.pull * (w - w[partner]) / 2
        theta, last = w + method.momentum * (w - last), w
        states = after_round(system, states, steps, partner)
        np.testing.assert_allclose(states[:, 0], theta, rtol=0, atol=1e-10)


@given(systems(), st.lists(st.floats(0, 9), min_size=3, max_size=3).map(sorted))
def test_one_drift_equals_two_shorter_ones(system: System, times: list[float]) -> None:
    start, between, end = times
    parts = system.passage(between, end) @ system.passage(start, between)
    whole = system.passage(start, end)
    scale = max(1.0, float(np.abs(whole).max()))
    np.testing.assert_allclose(parts, whole, rtol=0, atol=1e-9 * scale)


def test_an_outer_step_follows_other_events_of_the_same_time() -> None:
    system = Diloco(every=5).system(1.0, 1.0)
    assert system.steps(0, 5) == []
    assert system.steps(0, 5.1) == system.steps(5, 5.1) == [5]
    assert system.steps(5.1, 15) == [10]
    assert np.array_equal(system.passage(0, 5), np.eye(3))


@pytest.mark.parametrize("options", [{"every": 0}, {"lr": -1}, {"momentum": 1.0}])
def test_invalid_options_are_refused(options: dict[str, float]) -> None:
    for method in (Diloco, Noloco, Gasloc):
        with pytest.raises(DynamicsError, match=next(iter(options))):
            method(**options)
    still, one = np.zeros((1, 1)), np.ones(1)
    with pytest.raises(DynamicsError, match="without an outer step"):
        System(("x",), still, one, one, one, one, one, every=3)
