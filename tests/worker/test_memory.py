"""Meetings and the merge work in memory that the driver lends, and need no copy of the model."""

import tracemalloc
from dataclasses import replace

import numpy as np
import pytest

from decent import testing
from decent.testing import Cluster
from decent.topology import family
from decent.worker.slots import Array

from .test_gossip import LIMITS, STEP, VALUES, gossip, models
from .test_meetings import METHODS, meet, results, run

LARGE = 1 << 20


def lend(c: Cluster, values: int = VALUES) -> dict[int, Array]:
    spares = {me: np.full(values, np.nan, "f4") for me in c.workers}
    for me, spare in spares.items():
        c.workers[me].reductions.spare = spare
    return spares


def begin_merge(c: Cluster) -> None:
    c.merging = True
    for worker in c.workers.values():
        c._act_if_alive(worker, c._schedule_next_step)


@pytest.mark.long
@pytest.mark.parametrize("saves", [False, True])
def test_the_end_of_gossip_needs_no_further_copy(saves: bool) -> None:
    limits = replace(LIMITS, chunk=4096, window=4)
    c = gossip(family("complete", 4), 4, values=LARGE, limits=limits, merge=False).run(10)
    spares = lend(c, LARGE)
    tracemalloc.start()
    try:
        if saves:
            meet(c, *c.workers)
            c.run(30)
            for me, spare in spares.items():
                c.workers[me].method.mean_model.write_to(spare)
                c.workers[me].reductions.spare = spare
        begin_merge(c)
        c.run(60)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert c.finished()
    assert all(merge.result is spares[me] for me, merge in c.merges.items())
    assert np.std(spares[0] - models(c).mean(0)) < 0.3 * STEP
    assert peak / len(spares) < 0.25 * spares[0].nbytes


@pytest.mark.long(unless=["0.15-never"])
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("after_s", [0.0, 0.06, 0.1, 0.15])
def test_a_meeting_survives_a_death_while_its_memory_moves(method: str, after_s: float) -> None:
    c = run(method, 10, merge=False, faults=[testing.kill(0, at_s=10.5 + after_s)]).run(10.5)
    meet(c, 3)
    spares = lend(c.run(10.58))
    c.run(10.62)
    for me in (1, 4):  # their training goes on
        c.workers[me].reductions.spare = None
        c.workers[me].reductions.vacate(spares[me], keeps_result=True)
        spares[me][:] = np.nan
    met = results(c.run(60))
    assert np.isfinite(met[0]).all()
    assert all(np.array_equal(each, met[0]) for each in met)


@pytest.mark.long(unless=["0.15"])
@pytest.mark.parametrize("after_s", [0.0, 0.03, 0.06, 0.1, 0.15])
def test_survivors_of_a_merge_in_spare_memory_agree(after_s: float) -> None:
    c = run("gossip", 10, merge=False, faults=[testing.kill(0, at_s=12 + after_s)]).run(12)
    spares = lend(c)
    begin_merge(c)
    c.run(100)
    assert all(c.merges[me].result is spares[me] for me in c.alive)
    assert all(np.array_equal(spares[me], spares[1]) for me in c.alive)


def test_a_merge_agrees_if_only_some_workers_have_kept_the_last_meeting() -> None:
    c = run("gossip", 10, merge=False).run(10.01)
    spares = lend(c)
    meet(c, 3)
    met = results(c.run(30))[0].copy()
    c.workers[2].reductions.vacate(spares[2], keeps_result=False)
    assert c.workers[2].method.meetings.result is None
    begin_merge(c)
    c.run(100)
    assert c.finished()
    assert all(np.array_equal(merge.result, c.merges[0].result) for merge in c.merges.values())
    assert np.std(c.merges[0].result - met) < 0.5 * STEP
