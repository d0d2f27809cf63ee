"""Very short steps wait for the communicator, and for neighbours that lack a core. Time is virtual.

test_gossip_joined.py has real workers that find each other's pace.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st
from worker.common import examples

from decent.runtime.shared import pacing
from decent.runtime.shared.pacing import LEAD, ORDINARY_S, PAUSE_S, TIMED_STEPS, Pacer
from decent.runtime.shared.shared_state import NEVER, PRIVATE, SharedState

SHORT_S = 0.0004
COMMUNICATOR = 2**30
"""the id of its process"""


class Machine:
    """A worker, and a neighbour that makes steps of `neighbour_s` whenever it `has_core`."""

    def __init__(
        self,
        patch: pytest.MonkeyPatch,
        neighbour_s: float = SHORT_S,
        has_core: Callable[[float], bool] = lambda now_s: True,
        exchange_s: float = 0.0,
        planned: int | None = None,
    ) -> None:
        self.now_s = 0.0
        self.skipped = 0
        self.waits_s: list[float] = []
        self.leads: list[int] = []
        self.running = {os.getpid(), COMMUNICATOR}
        self.shared = SharedState(1, 1, "float32", PRIVATE)
        self.shared.wake_step = NEVER
        self.neighbour = SharedState(1, 1, "float32", PRIVATE).pace
        self.neighbour.publish(0, -math.inf, 0.0)
        self._neighbour_s = neighbour_s
        self._has_core = has_core
        self._worked_s = 0.0
        patch.setattr(pacing, "time", self)
        patch.setattr(pacing, "is_running", self.running.__contains__)
        self._pacer = Pacer(
            self.shared, COMMUNICATOR, lambda: [self.neighbour], exchange_s, planned
        )

    def perf_counter(self) -> float:
        return self.now_s

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds
        if self._has_core(self.now_s):
            self._worked_s += seconds
        steps = int(self._worked_s / self._neighbour_s)
        if steps > self.neighbour.steps:
            self.neighbour.publish(steps, self.now_s, self._neighbour_s)

    def train(self, steps: int, step_s: float = SHORT_S) -> None:
        for _ in range(steps):
            self.sleep(step_s)
            ended_s = self.now_s
            has_woken = self.shared.count_step(ended_s)
            self._pacer.after_step(has_woken, self.shared.steps + self.skipped)
            self.waits_s.append(self.now_s - ended_s)
            self.leads.append(self.shared.steps + self.skipped - self.neighbour.steps)


@examples(10)
@given(turn_s=st.floats(0.001, 0.1), turns=st.integers(2, 4))
def test_a_worker_stays_with_a_neighbour_that_gets_few_turns(turn_s: float, turns: int) -> None:
    with pytest.MonkeyPatch.context() as patch:
        machine = Machine(patch, has_core=lambda now_s: now_s // turn_s % turns == turns - 1)
        machine.train(1000)
    assert max(machine.leads) <= LEAD


def test_the_last_steps_are_made_together(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine(monkeypatch, has_core=lambda now_s: now_s % 0.008 < 0.004, planned=1000)
    machine.train(1000)
    assert max(machine.leads[500:800]) == LEAD
    assert max(machine.leads[-10:]) == 0


def test_short_steps_are_paced_while_most_of_them_wait_for_a_core(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    machine = Machine(monkeypatch)
    for _ in range(100):
        machine.train(1)
        machine.train(9, 1.25 * ORDINARY_S)
    machine.shared.wake_step = 0
    machine.train(1)
    assert machine.waits_s[-1] == pytest.approx(PAUSE_S, rel=0.01)


def test_a_neighbour_is_awaited_while_load_slows_down_all_its_steps(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    loaded = Machine(monkeypatch)
    loaded.train(800)
    loaded.train(200, 3 * SHORT_S)
    machine = Machine(monkeypatch, has_core=lambda now_s: False)
    machine.neighbour.publish(0, 0.0, loaded.shared.pace.shortest_s)
    machine.train(LEAD + 1)
    assert machine.waits_s[-1] == pytest.approx(PAUSE_S, rel=0.02)


def test_steps_that_have_become_ordinary_do_not_wait_despite_rare_short_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    machine = Machine(monkeypatch)
    machine.train(1000)
    machine.train(TIMED_STEPS, 1.01 * ORDINARY_S)
    machine.shared.wake_step = 0
    for _ in range(20):
        machine.train(1)
        machine.train(39, 1.01 * ORDINARY_S)
    assert sum(machine.waits_s) == 0


def test_ordinary_steps_never_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    step_s = 1.01 * ORDINARY_S
    machine = Machine(monkeypatch, step_s, lambda now_s: now_s % 0.2 < 0.1, exchange_s=1.0)
    machine.shared.wake_step = 0
    machine.train(50, step_s)
    assert max(machine.leads) > LEAD
    assert sum(machine.waits_s) == 0


def test_a_neighbour_with_longer_steps_is_not_awaited(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine(monkeypatch, 2 * SHORT_S)
    machine.train(1000)
    assert sum(machine.waits_s) == 0


def test_processes_that_are_dead_or_suspended_are_not_awaited(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    machine = Machine(monkeypatch, has_core=lambda now_s: False)
    machine.shared.wake_step = 0
    machine.running.clear()
    machine.train(100)
    assert sum(machine.waits_s) == 0


def test_a_long_pause_of_a_neighbour_costs_little(monkeypatch: pytest.MonkeyPatch) -> None:
    """It evaluates, for example. Afterwards it lacks too many steps to be awaited."""
    machine = Machine(monkeypatch, has_core=lambda now_s: not 0.1 < now_s < 3.0)
    machine.train(10_000)
    assert machine.now_s > 4.0
    assert PAUSE_S / 2 < sum(machine.waits_s) < 1.01 * PAUSE_S


def test_steps_wait_for_a_communicator_that_has_not_run(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine(monkeypatch)
    machine.shared.wake_step = 100
    machine.train(100 + LEAD)
    assert sum(machine.waits_s) == 0
    machine.train(1)
    assert machine.waits_s[-1] == pytest.approx(PAUSE_S, rel=0.01)
    machine.shared.wake_step = 200
    machine.train(50)
    assert sum(machine.waits_s[-50:]) == 0


def test_only_the_steps_during_an_exchange_become_longer(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine(monkeypatch, exchange_s=0.01)
    machine.shared.wake_step = 100
    machine.train(100)
    machine.shared.wake_step = NEVER
    began_s = machine.now_s
    machine.train(LEAD)
    assert machine.now_s - began_s == pytest.approx(0.01)
    machine.train(100)
    assert sum(map(bool, machine.waits_s)) == LEAD


@pytest.mark.parametrize(("neighbour_s", "waits"), [(SHORT_S, True), (10 * SHORT_S, False)])
def test_a_late_mean_is_awaited_unless_a_slow_neighbour_may_hold_it_up(
    monkeypatch: pytest.MonkeyPatch, neighbour_s: float, waits: bool
) -> None:
    machine = Machine(monkeypatch, neighbour_s)
    machine.train(100)
    machine.shared.mean_step = 100
    machine.train(LEAD + 1)
    assert max(machine.waits_s[100:-1]) == 0
    assert machine.waits_s[-1] == pytest.approx(PAUSE_S if waits else 0, abs=0.01)


def test_a_worker_that_has_skipped_steps_ends_with_the_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    machine = Machine(monkeypatch, planned=1000)
    machine.train(500)
    machine.skipped = 60
    machine.train(440)
    assert max(machine.leads[-10:]) == 0
