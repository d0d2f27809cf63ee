"""Workers that use the dense code. tests/store has its arithmetic."""

import math
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.observe.audit.balance import audit
from decent.observe.sooner import find_limits
from decent.schedule import stream
from decent.testing import Cluster, kill, lose, rejoin, resume, step_faults
from decent.worker import Worker
from decent.worker.continuous.replica import Pieces
from decent.worker.costs import WorkCosts
from decent.worker.slots import Array

from .common import examples, in_both_modes
from .ledgers import Ledgers, as_written
from .test_continuous import LIMITS, STEP_S, bytes_of, make, means, merged, step_of, wander

VALUES = 60_000
STEPS = 24
DENSE = replace(LIMITS, chunk=5000, dense_from=0, dead_s=30.0)
START = stream(0, "start").normal(size=VALUES).astype(np.float32)
START[7] = 300.0  # so one piece needs 64 bits


def workers(n: int, learner: Any = wander, **options: Any) -> Cluster:
    defaults = {"initial": np.tile(START, (n, 1)), "steps": STEPS, "limits": DENSE}
    return make(n, learner, **(defaults | options))


def mean_walk(n: int) -> Array:
    return START + sum(step_of(me, step, VALUES) for me in range(n) for step in range(STEPS)) / n


def dense_share(c: Cluster) -> float:
    stats = c.workers[0].context.stats
    return stats.dense_rounds / stats.means


@in_both_modes
@given(st.data(), st.integers(2, 3), st.booleans())
@examples(5)
def test_the_result_is_the_mean_of_all_steps(
    has_late_jobs: bool, data: st.DataObject, n: int, whole: bool
) -> None:
    ledgers: Ledgers = {}
    faults = data.draw(step_faults(n, STEPS - 10))
    limits = replace(DENSE, merges_whole=whole)
    c = workers(n, faults=faults, limits=limits, ledgers=ledgers, has_late_jobs=has_late_jobs)
    assert np.std(merged(c) - mean_walk(n)) < (1e-6 if whole else 0.003)
    assert dense_share(c) > 0
    assert audit(as_written(ledgers)).findings == []
    assert whole or bytes_of(c, "partial", "result", "values") == 0


@pytest.mark.parametrize("pieces", [Pieces.DENSE, Pieces.SPARSE], ids=["new", "begun by 0.5.0"])
@pytest.mark.parametrize("fault", ["resume", "join"])
def test_a_run_keeps_its_pieces(fault: str, pieces: Pieces) -> None:
    limits = replace(DENSE, merges_whole=fault == "resume")
    if fault == "resume":
        c = workers(2, faults=[lose(0.1), resume(8.0)], checkpoint_every=5, limits=limits)
    else:
        c = workers(2, faults=[kill(1, 1.0), rejoin(1, 3.0)], limits=limits)
    for worker in c.workers.values():
        means(worker).replica.divide_model(pieces)
        means(worker).replica.begin_history(0)
    result = merged(c)
    assert len(means(c.workers[1]).replica.common.spans) == (4 if pieces else 1)
    assert dense_share(c) > 0
    if fault == "resume":
        assert np.std(result - mean_walk(2)) < 1e-6
    assert bytes_of(c, "values" if fault == "resume" else "partial") == 0


@pytest.mark.long(unless=["100-3-True-0.4"])
@pytest.mark.parametrize(
    ("link_bits", "work_steps", "is_dense", "sent_bits"),
    [(100, 0.01, True, 2.3), (3, 0.01, True, 1.2), (0.3, 0.01, False, 0.27), (100, 3, True, 0.4)],
)
def test_link_and_processor_choose_the_code(
    link_bits: float, work_steps: float, is_dense: bool, sent_bits: float
) -> None:
    """Bits are per parameter and step. A dense round takes the processor `work_steps`."""
    each_s = work_steps * STEP_S / VALUES / 2
    costs = WorkCosts(2 * each_s, 30 * each_s, each_s, each_s)
    limits = replace(DENSE, bandwidth=link_bits * VALUES / 8 / STEP_S, costs=costs)
    c = workers(2, limits=limits, steps=100).run(30 * STEP_S)
    stats = c.workers[0].context.stats
    before = replace(stats)
    c.run(60 * STEP_S)
    assert stats.dense_rounds - before.dense_rounds == is_dense * (stats.means - before.means)
    sent = 8 * (stats.bytes_sent - before.bytes_sent) / VALUES / 30
    assert sent == pytest.approx(sent_bits, rel=0.2)


@pytest.mark.long(unless=["0.8-4"])
@pytest.mark.parametrize(
    ("work_steps", "round_steps"), [(0.01, 1), (0.06, 1.5), (0.3, 2), (0.8, 4)]
)
def test_a_shared_core_is_spared_until_a_round_takes_two_steps(
    work_steps: float, round_steps: float
) -> None:
    each_s = work_steps * STEP_S / VALUES / 2
    costs = WorkCosts(2 * each_s, 30 * each_s, each_s, each_s)
    limits = replace(DENSE, costs=costs, job_share=0.2, least_effort=0.04)
    c = workers(2, limits=limits, steps=100).run(30 * STEP_S)
    stats = c.workers[0].context.stats
    before = stats.dense_rounds
    c.run(90 * STEP_S)
    assert 60 / (stats.dense_rounds - before) == pytest.approx(round_steps, rel=0.15)


@pytest.mark.long(unless=["100-6-expected3"])
@pytest.mark.parametrize(
    ("link_bits", "work_steps", "expected"),
    [(100, 0.01, []), (1, 0.01, []), (0.1, 0.01, ["link"]), (100, 6, ["processor"])],
)
def test_the_user_is_told_what_delays_the_updates(
    link_bits: float, work_steps: float, expected: list[str]
) -> None:
    each_s = work_steps * STEP_S / VALUES / 2
    limits = replace(DENSE, costs=WorkCosts(2 * each_s, 30 * each_s, each_s, each_s))
    uplink_bps = link_bits * VALUES / STEP_S
    c = workers(2, limits=limits, steps=100, uplink_bps=uplink_bps).run(90 * STEP_S)
    assert find_limits([c.workers[0].context.stats.as_dict()]) == expected


@pytest.mark.long(unless=["nan"])
@pytest.mark.parametrize("value", [math.nan, math.inf, 1e30])
def test_a_worker_that_diverges_ends_alone(value: float) -> None:
    def learner(worker: Worker) -> None:
        wander(worker)
        if (worker.me, worker.context.clock.steps) == (1, 15):
            worker.slots.array[0, -1] = value

    c = workers(3, learner)
    assert np.abs(merged(c) - START).max() < 1
    assert "diverged" in c.down[1]
