"""Training hands over its parameters when its communicator needs them, in virtual time.

The models are torch modules with a memory of their own, as in a real run.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn
from worker.common import examples

from decent.dynamics import PlainGossip
from decent.model.inventory import inspect_model
from decent.runtime.communicator.demand import MAX_AGE, ParameterCopyRequests
from decent.runtime.shared.network_model import Network
from decent.runtime.shared.shared_state import SharedState
from decent.runtime.training_process.model_sync import ModelSync
from decent.schedule import Never, Poisson, Schedule
from decent.simulation.cluster import Cluster, Pace
from decent.testing import SameMachine
from decent.topology import Link, Topology, family
from decent.worker import Driver, Limits, RunSettings, Worker
from decent.worker.context import LocalPeers
from decent.worker.deferred import ParametersLocked
from decent.worker.pace import StepClock

VALUES = 24
STEPS = 60
LIMITS = Limits(chunk=4, retry_least_s=1000.0)


class TrainedWorker:
    """A worker whose steps change a model. `copied` counts the values that were synchronised, and
    `ages` has the steps that the values lacked each time that they were used."""

    def __init__(self, me: int, topology: Topology, schedule: Schedule, near: bool) -> None:
        self.model = nn.Linear(VALUES, 1, bias=False).double()
        self.shared = SharedState(1, VALUES, "float64", chunk=LIMITS.chunk)
        self.sync = ModelSync(inspect_model(self.model), self.shared, self._lock)
        self.shared.begin(0)
        self.worker = Worker(
            me,
            topology,
            PlainGossip(),
            schedule,
            self.shared.state,
            RunSettings(limits=LIMITS, steps=STEPS),
            Driver(clock=StepClock(), local_peers=SameMachine() if near else LocalPeers()),
        )
        self.demand = ParameterCopyRequests(self.worker, self.shared)
        self._before_use = self.worker.context.before_use
        self.worker.context.before_use = self._note_age
        self.total = self.shared.state[0].copy()
        """what this worker had at the start, and all its steps"""
        self.ages: list[int] = []
        self.copied = 0

    @contextmanager
    def _lock(self, part: slice) -> Iterator[None]:
        self.copied += part.stop - part.start
        yield

    def _note_age(self, chunk: int, wait: bool) -> None:
        self._before_use(chunk, wait)
        self.ages.append(self.shared.steps - int(self.shared.copied[chunk]))

    def step(self) -> None:
        change = np.random.default_rng([self.worker.me, self.shared.steps]).normal(size=VALUES)
        self.total += change
        self.model.weight.data += torch.from_numpy(change)
        self.demand.schedule_next_copy()
        self.sync.step()
        self.shared.count_step(self.worker.context.now_s)
        if self.shared.steps == STEPS:
            self.sync.sync()


def train(
    rate: float, link: Link, schedule: Schedule | None = None, near: bool = False
) -> list[TrainedWorker]:
    """Train three workers to the end; check that the merged model has all their steps."""
    torch.manual_seed(0)
    topology = family("ring", 3, rate=rate)
    trained = [TrainedWorker(me, topology, schedule or Poisson(), near) for me in range(3)]
    cluster = Cluster(
        [each.worker for each in trained],
        Network(topology, link),
        learner=lambda worker: trained[worker.me].step(),
        paces=[Pace(1.0, 0.1)] * 3,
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
    """It gets older values if training had no time to copy, or pauses for an evaluation."""
    each = TrainedWorker(0, family("ring", 3), Poisson(), near=False)
    shared, context = each.shared, each.worker.context

    def steps_end(count: int) -> None:
        for _ in range(count):
            context.now_s = shared.steps + 1.0
            shared.count_step(context.now_s)
            context.clock.advance(shared.steps, context.now_s)

    context.clock.advance(0, 0.0)
    steps_end(1)
    context.before_use(3, True)
    steps_end(1)
    for now_s in (2.0, 3.9):
        context.now_s = now_s
        with pytest.raises(ParametersLocked):
            context.before_use(3, True)
    assert shared.wanted.tolist() == [3] * 6
    context.now_s = 4.1
    context.before_use(3, True)
    steps_end(1)
    context.before_use(3, True)
    each.sync.step()
    steps_end(1)
    assert shared.copied.tolist() == [4] * 6
    context.before_use(3, True)
