"""One progress for the run, in virtual time: workers end together, and count by their speed."""

import dataclasses
import re

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from decent.observe.contribution import describe_slow_workers
from decent.testing import Cluster, Pace
from decent.worker import Worker
from decent.worker.continuous.shares import WeightedWorker, update_weight_of
from decent.worker.wire import messages as m

from .test_continuous import LIMITS, descend, make, merged

STEPS = 400
STEP_S = 0.5


def unequal(speeds: list[float], data: list[int] | None = None, **options: object) -> Cluster:
    paces = [Pace(STEP_S / speed, 0.03) for speed in speeds]
    options = {"learner": descend, "steps": STEPS, "shares_progress": True} | options
    limits = dataclasses.replace(LIMITS, weighs_by_speed=True)
    c = make(len(speeds), paces=paces, limits=limits, **options)  # type: ignore[arg-type]
    for me, fingerprint in enumerate(data or []):
        tell(c.workers[me], data=fingerprint)
    return c


def tell(worker: Worker, **fields: object) -> None:
    worker.run_progress.training = replace(worker.run_progress.training, **fields)


def own_steps(c: Cluster) -> list[int]:
    return [worker.context.clock.steps for worker in c.workers.values()]


@pytest.mark.long(unless=["speeds0"])
@pytest.mark.parametrize("speeds", [[0.2, 1], [1, 0.2, 0.05]])
def test_a_run_takes_as_long_as_its_fastest_worker(speeds: list[float]) -> None:
    c = unequal(speeds)
    merged(c)
    assert c.now_s < 1.04 * STEPS * STEP_S
    for speed, steps in zip(speeds, own_steps(c), strict=True):
        assert steps * STEP_S / speed > 0.94 * c.now_s  # it has been busy
    assert [worker.progress for worker in c.workers.values()] == [1.0] * len(speeds)


def test_equal_workers_make_all_their_steps() -> None:
    c = unequal([1, 1, 1], steps=100)
    merged(c)
    assert own_steps(c) == [100] * 3


def test_a_worker_that_has_slept_continues_with_the_others() -> None:
    c = unequal([1, 1], steps=100)
    c.at(10.0, lambda: c.pause(1))
    c.at(30.0, lambda: c.resume(1))
    merged(c)
    assert c.now_s < 55
    assert 55 < own_steps(c)[1] < 65


@pytest.mark.parametrize(("epochs", "follows"), [(0, True), (3, False)])
def test_a_long_first_step_makes_no_script_skip_its_epochs(epochs: int, follows: bool) -> None:
    """The script says only after that step how it reads its data."""
    slow = unequal([1, 0.001]).run(50.0).workers[1]
    assert slow.run_progress.leader_progress() > 0.2
    assert slow.run_progress.catch_up_target() == 0
    tell(slow, reading=m.Reading(epochs=epochs))
    assert (slow.run_progress.catch_up_target() > 0.2) == follows


def test_a_small_plan_does_not_end_a_large_one() -> None:
    c = unequal([1, 1], steps=100)
    c.workers[1].steps = 10
    tell(c.workers[1], planned=10)
    merged(c)
    assert own_steps(c) == [100, 10]


@pytest.mark.long(unless=["data1-0.31"])
@pytest.mark.parametrize(("data", "expected"), [([7, 7], 0.17), ([7, 8], 0.31), ([0, 0], 0.17)])
def test_whose_data_count(data: list[int], expected: float) -> None:
    """Worker 0 pulls towards 0, and the five times slower worker 1 towards 1."""

    def pull(worker: Worker) -> None:
        x = worker.slots.array[0]
        x += 0.03 * (worker.me - x)

    c = unequal([1, 0.2], data, learner=pull, steps=400)
    assert np.mean(merged(c)) == pytest.approx(expected, abs=0.04)


def member(weight: float, step_s: float, batch: int = 0, data: int = 0) -> WeightedWorker:
    return WeightedWorker(weight, m.Progress(m.Training(batch=batch, data=data), step_s=step_s))


@given(
    st.lists(st.tuples(st.floats(0.1, 10), st.floats(1e-3, 1e3), st.integers(0, 64)), min_size=1),
    st.sampled_from(["same", "private", "unknown"]),
)
def test_shares_add_up(workers: list[tuple[float, float, int]], kind: str) -> None:
    data = {"same": lambda k: 1, "private": lambda k: 1 + k, "unknown": lambda k: 0}[kind]
    members = [member(*each, data(k)) for k, each in enumerate(workers)]
    parts = [update_weight_of(members[k:] + members[:k]) for k in range(len(members))]
    assert sum(each.share for each in parts) == pytest.approx(1)
    assert all(1 <= each.machines <= len(members) + 1e-9 for each in parts)


def test_a_sample_counts_the_same_at_any_speed_and_batch_size() -> None:
    members = [member(1, 1.0, 8, 1), member(1, 4.0, 8, 1), member(1, 1.0, 32, 1)]
    factors = [update_weight_of(members[k:] + members[:k]).factor for k in range(3)]
    assert factors[1] == pytest.approx(factors[0])
    assert factors[2] == pytest.approx(4 * factors[0])


@given(st.lists(st.integers(1, 20), min_size=2, max_size=5))
def test_the_updates_of_a_divided_step_add_up_to_the_mean_of_its_samples(sizes: list[int]) -> None:
    gradients = np.arange(sum(sizes))
    parts = np.split(gradients, np.cumsum(sizes)[:-1])
    trainings = [m.Training(part=m.Part(size / sum(sizes))) for size in sizes]
    members = [WeightedWorker(1.0, m.Progress(each)) for each in trainings]
    factors = [update_weight_of(members[k:] + members[:k]).factor for k in range(len(sizes))]
    assert np.dot(factors, [each.mean() for each in parts]) == pytest.approx(gradients.mean())


def test_a_very_slow_worker_is_told_so() -> None:
    c = unequal([1, 0.03], steps=330)
    merged(c)
    fast, slow = (
        describe_slow_workers(each.context.stats.as_dict(), me) for me, each in c.workers.items()
    )
    assert not fast
    assert re.fullmatch(
        r"worker 1 is about 3\d times slower than the fastest, and adds little", slow
    )
