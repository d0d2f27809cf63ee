"""Error feedback keeps unsent changes out of the parameters, and loses only what it cuts off."""

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from worker.common import examples

from decent.store.feedback import Feedback
from decent.worker import jobs
from decent.worker.codes.vectors import UNIT
from decent.worker.continuous import drift
from decent.worker.jobs import SetAside, Term
from decent.worker.slots import Array

from .bench import KINDS, REFERENCE, Bench, any_vector, expand, noise

SIZE = 700
FIRST = drift.LOST_ROUNDS + 1
"""The first step whose change is kept."""


def step_of(step: int) -> Array:
    """Return a step. All have the same length, so none is shortened."""
    return np.roll(noise(SIZE), step)


def correcting(request: SetAside) -> Bench:
    """Return a store whose next step is the first that is kept."""
    bench = Bench(np.zeros(SIZE, np.float32))
    for step in range(1, FIRST):
        bench.run(jobs.Add(0, step_of(step)))
        assert bench.encode(step=step, set_aside=request).norm == 0
    return bench


@pytest.mark.parametrize("look_ahead", [0.0, drift.LOOK_AHEAD])
@given(st.lists(st.lists(st.tuples(st.sampled_from(KINDS), st.booleans()), max_size=2), max_size=5))
@examples(30)
def test_the_parameters_follow_the_reference_and_nothing_unsent_is_lost(
    look_ahead: float, rounds: list[list[tuple[str, bool]]]
) -> None:
    """In each round there are some updates. An own one has half of what this worker has sent."""
    request = SetAside(look_ahead, 1.0)
    bench = correcting(request)
    common = np.zeros(SIZE)
    unsent = np.zeros(SIZE)
    latest = np.zeros(SIZE)
    for step, updates in enumerate(rounds, FIRST):
        bench.run(jobs.Add(0, step_of(step)))
        unsent += step_of(step)
        found = bench.encode(step=step, set_aside=request)
        np.testing.assert_allclose(found.arrays[0], unsent, atol=1e-7)
        before = latest
        latest = np.zeros(SIZE)
        for number, (kind, is_own) in enumerate(updates):
            vector = any_vector(kind, SIZE, step, number)
            bench.apply(Term(vector, 1, -UNIT, 2 * UNIT) if is_own else Term(vector, 1, UNIT))
            latest += UNIT * expand(vector, SIZE)
            if is_own:
                unsent -= 2 * UNIT * expand(vector, SIZE)
        common += latest
        ahead = latest if updates else before  # a look-ahead lasts for one step without updates
        np.testing.assert_allclose(bench.parameters(), common + look_ahead * ahead, atol=1e-7)
    np.testing.assert_allclose(bench.encode().arrays[0], unsent, atol=1e-7)
    np.testing.assert_allclose(bench.parameters(), common + unsent, atol=1e-7)


def with_feedback() -> Bench:
    request = SetAside(drift.LOOK_AHEAD, 1.0)
    bench = correcting(request)
    bench.run(jobs.Add(0, step_of(FIRST)))
    bench.encode(step=FIRST, set_aside=request)
    bench.apply(Term(any_vector("signs", SIZE), 1, UNIT))
    return bench


def test_the_feedback_returns_when_its_reference_is_freed() -> None:
    bench = with_feedback()
    expected = UNIT * bench.integers() + step_of(FIRST)
    bench.run(jobs.Free(REFERENCE))
    np.testing.assert_allclose(bench.parameters(), expected, atol=1e-7)


def test_loading_drops_the_feedback() -> None:
    bench = with_feedback()
    bench.run(jobs.Load(REFERENCE))
    assert bench.encode().norm == 0


def test_a_restored_store_goes_on_alike() -> None:
    bench = with_feedback()
    [[[piece, *fields]]] = bench.run(jobs.ReadFeedback(REFERENCE))
    restored = Bench(bench.parameters())
    restored.run(
        jobs.AddIntegers(REFERENCE, 0, 0, bench.integers()),
        jobs.WriteFeedback(REFERENCE, piece, fields),
    )
    found = []
    for each in bench, restored:
        each.run(jobs.Add(0, 10 * step_of(0)))
        unsent = each.encode(step=FIRST + 1, set_aside=SetAside(drift.LOOK_AHEAD, 1.0)).arrays[0]
        found.append((unsent, each.parameters()))
    np.testing.assert_equal(*found)


def test_a_step_that_is_far_too_long_is_shortened() -> None:
    feedback = Feedback(9, torch.ones(4), torch.zeros(4), torch.tensor(2.0), rounds=20)
    undone = feedback.set_aside(torch.full([4], 100.0), 10, SetAside(0.0, 1.0))
    np.testing.assert_allclose(feedback.unsent, 2.5)
    np.testing.assert_allclose(undone, -100)
    assert feedback.usual < 2.1


@pytest.mark.parametrize("every", [1, 2, 5, 20])
def test_idle_ticks_do_not_make_a_step_look_long(every: int) -> None:
    feedback = Feedback.zeros(torch.zeros(4, dtype=torch.float64))
    for tick in range(1, 200):
        change = torch.full([4], 1e-9 if tick % every else 1.0, dtype=torch.float64)
        expected = feedback.unsent + change
        feedback.set_aside(change, tick, SetAside(drift.LOOK_AHEAD, 1 / every))
        assert tick <= drift.LOST_ROUNDS or torch.equal(feedback.unsent, expected)
