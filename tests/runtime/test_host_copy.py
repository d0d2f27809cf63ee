"""Training hands over its parameters when its communicator needs them, in virtual time.

The models have a memory of their own, as in a real run.
"""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from worker.common import examples

from decent.dynamics import PlainGossip
from decent.runtime.communicator.host_copy import MAX_AGE, HostCopy
from decent.runtime.shared.network_model import Network
from decent.schedule import Never, Poisson, Schedule
from decent.simulation.cluster import Cluster, Pace
from decent.store import ModelStore
from decent.testing import SameMachine
from decent.topology import Link, Topology, family
from decent.worker import Driver, Limits, RunSettings, Worker, jobs
from decent.worker.context import LocalPeers
from decent.worker.deferred import ParametersLocked
from decent.worker.pace import StepClock

VALUES = 24
STEPS = 60
LIMITS = Limits(chunk=4, retry_least_s=1000.0)


class TrainedWorker:
    """A worker whose steps change a model. `copied` counts the values that were read, and
    `ages` has the steps that the values lacked each time that they were used."""

    def __init__(self, me: int, topology: Topology, schedule: Schedule, near: bool) -> None:
        self.model = np.random.default_rng(me).normal(size=VALUES)
        self._store = ModelStore.of_array(self.model)
        local_peers = SameMachine() if near else LocalPeers()
        self.worker = Worker(
            me,
            topology,
            PlainGossip(),
            schedule,
            self.model[None].copy(),
            RunSettings(limits=LIMITS, steps=STEPS),
            Driver(clock=StepClock(), local_peers=local_peers, store=self),
        )
        self.host = HostCopy(self.worker, share=math.inf)
        self._before_use = self.worker.context.before_use
        self.worker.context.before_use = self._note_age
        self.total = self.model.copy()
        """what this worker had at the start, and all its steps"""
        self.ages: list[int] = []
        self.copied = 0

    def run_now(
        self, numbered: Sequence[jobs.Numbered], step: int, observe: jobs.Observe
    ) -> dict[int, Any]:
        results = self._store.run_now(numbered, step, observe)
        self.host.taken = numbered[-1][0]
        self.copied += sum(len(results[k]) for k, job in numbered if isinstance(job, jobs.Read))
        return results

    def _note_age(self, chunk: int, wait: bool) -> None:
        self._before_use(chunk, wait)
        self.ages.append(self.worker.context.clock.steps - int(self.host._copied[chunk]))

    def step(self) -> None:
        self.host.queue_changes()
        self.host.ask_for_planned()
        steps = self.worker.context.clock.steps
        change = np.random.default_rng([self.worker.me, steps]).normal(size=VALUES)
        self.total += change
        self.model += change


def train(
    rate: float, link: Link, schedule: Schedule | None = None, near: bool = False
) -> list[TrainedWorker]:
    """Train three workers to the end; check that the merged model has all their steps."""
    topology = family("ring", 3, rate=rate)
    trained = [TrainedWorker(me, topology, schedule or Poisson(), near) for me in range(3)]
    cluster = Cluster(
        [each.worker for each in trained],
        Network(topology, link),
        learner=lambda worker: trained[worker.me].step(),
        paces=[Pace(1.0, 0.1)] * 3,
        has_late_jobs=True,
    )
    cluster.run()
    mean = np.mean([each.total for each in trained], axis=0)
    for reduction in cluster.merges.values():
        np.testing.assert_allclose(reduction.result, mean, atol=1e-9)
    return trained


@examples(4)
@given(rate=st.floats(0.03, 1.0), latency_s=st.floats(0.0, 0.2), near=st.booleans())
def test_an_exchange_has_the_latest_steps(rate: float, latency_s: float, near: bool) -> None:
    """It waits for at most one step for them, in which all its chunks are copied."""
    trained = train(rate, Link(latency_s), near=near)
    for each in trained:
        assert max(each.ages, default=0) <= MAX_AGE
        assert each.worker.momentum.meter.delay <= 1 + 4 * latency_s


def test_an_exchange_may_take_many_steps() -> None:
    """The chunks that come next are copied meanwhile, and not the whole model each time."""
    trained = train(0.05, Link(0.5))
    stats = [each.worker.context.stats for each in trained]
    assert np.mean([each.worker.momentum.meter.delay for each in trained]) > 1
    assert np.mean([age for each in trained for age in each.ages]) < MAX_AGE
    exchanges = 2 * sum(each.completed for each in stats)
    assert sum(each.copied for each in trained) < 5 * VALUES * (exchanges + 1)


def test_without_an_exchange_nothing_is_copied() -> None:
    trained = train(1.0, Link(0.0), schedule=Never())
    assert [each.copied for each in trained] == [VALUES] * 3  # for the merge


def test_a_request_waits_for_one_step_at_most() -> None:
    """It gets older values if training pauses for an evaluation, or has no time to copy."""
    each = TrainedWorker(0, family("ring", 3), Poisson(), near=False)
    worker = each.worker
    context = worker.context
    worker.jobs.on_added = lambda: None

    def end_step() -> None:
        step = context.clock.steps + 1
        context.now_s = float(step)
        worker.run_jobs(step)
        context.clock.advance(step, context.now_s)

    context.clock.advance(0, 0.0)
    end_step()
    context.before_use(5, True)
    end_step()
    for now_s in (2.0, 3.9):
        context.now_s = now_s
        with pytest.raises(ParametersLocked):
            context.before_use(5, True)
    context.now_s = 4.1
    context.before_use(5, True)
    end_step()
    assert each.copied == VALUES
    context.before_use(5, True)
    assert each.ages == [1, 2, 0]

    each.host._share = 0.02
    each.host.on_jobs_done(1, took_s=1.0)
    for _ in range(3):
        end_step()
        context.before_use(5, True)
    assert each.ages[3:] == [1, 2, 3]
    assert not worker.jobs.waiting
