"""Large runs send their changes through collectors, in virtual time."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.observe.audit.balance import audit
from decent.schedule import stream
from decent.testing import Cluster, Pace, fault_scripts, kill, resume
from decent.worker import Packet
from decent.worker.codes import sparse
from decent.worker.codes.vectors import UNIT
from decent.worker.continuous import replica, sender, stripes
from decent.worker.wire import messages as m

from .common import examples
from .ledgers import Ledgers, as_written
from .test_continuous import (
    LIMITS,
    START,
    STEP_S,
    STEPS,
    common_model,
    descend,
    make,
    means,
    merged,
    step_of,
)
from .test_drift import error_of


@pytest.fixture(scope="class")
def few_collectors() -> Iterator[None]:
    """Let small runs on fast links use collectors too."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(replica, "LEAST_COLLECTORS", 3)
        patch.setattr(sender, "LEAST_COLLECTORS", 3)
        patch.setattr(sender, "ENOUGH_SHARE", 1.0)
        patch.setattr(sender, "END_S", (12.0, 12.0))
        yield


def mean_of_all_steps(n: int) -> Any:
    return START + sum(step_of(me, step) for me in range(n) for step in range(STEPS)) / n


@given(st.integers(0, 300), st.integers(300, 4000), st.integers(12, 256))
def test_all_workers_collect_about_as_many_values(full: int, last: int, workers: int) -> None:
    sizes = [4000] * full + [last]
    count = stripes.stripes_per_piece(sizes, workers)
    of_stripes = [size / count for size in sizes for _ in range(count)]
    loads = [sum(of_stripes[worker::workers]) for worker in range(workers)]
    assert min(loads) > 0
    assert max(loads) <= 1.251 * sum(sizes) / workers


def test_equal_pieces_give_each_worker_one_stripe() -> None:
    assert stripes.stripes_per_piece([4000] * 4, 128) == 32


def test_a_large_run_finds_the_rate_of_its_links_within_a_few_steps(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Rates rise with each status, and a large run spaces those out."""

    def rate_after_ten_steps() -> float:
        c = make(12, paces=[Pace(0.1)] * 12).run(1.0)
        return min(peer.link.rate or 0.0 for peer in means(c.workers[0]).replica.live_peers)

    rate = rate_after_ten_steps()
    monkeypatch.setattr("decent.worker.continuous.statuses.PROMPT_STATUSES", 0)
    assert rate > 1.5 * rate_after_ten_steps() > 0


@pytest.mark.usefixtures("few_collectors")
class TestWithFewWorkers:
    @pytest.mark.long
    @examples(5)
    @given(st.integers(3, 6), st.sampled_from([4, 12, 200]), st.integers(0, 1000))
    def test_every_step_counts_once(self, n: int, chunk: int, seed: int) -> None:
        c = make(n, seed=seed, limits=replace(LIMITS, chunk=chunk))
        np.testing.assert_allclose(merged(c), mean_of_all_steps(n), atol=1e-4)
        assert all(each.context.stats.proposals > STEPS for each in c.workers.values())

    @examples(8)
    @given(st.data(), st.sampled_from([None, 7]))
    def test_survivors_end_with_one_model(self, data: st.DataObject, every: int | None) -> None:
        faults = [kill(data.draw(st.integers(0, 4)), data.draw(st.floats(0.3, 15)))]
        faults += data.draw(fault_scripts(5, 6.0))
        ledgers: Ledgers = {}
        c = make(5, descend, faults=faults, checkpoint_every=every, ledgers=ledgers)
        assert np.abs(merged(c) - 1).mean() < 0.05
        assert audit(as_written(ledgers)).findings == []

    def test_a_resumed_run_loses_less_than_a_step(self) -> None:
        c = make(4, faults=[resume(17.0)], checkpoint_every=7)
        assert np.std(merged(c) - mean_of_all_steps(4)) < np.std(step_of(0, 0)) / 2

    @pytest.mark.long
    def test_drift_is_corrected(self) -> None:
        assert error_of(0.01, True, 0.9, corrects=True) < 0.9 * error_of(
            0.01, True, 0.9, corrects=False
        )

    def test_workers_that_meet_keep_the_same_model(self) -> None:
        c = make(4, paces=[Pace(5.0 + me / 4) for me in range(4)])
        for worker in c.workers.values():
            worker.run_progress.training = m.Training(part=m.Part(0.25))
        for worker in c.workers.values():
            c.run(60.0, until=lambda _, worker=worker: worker.context.clock.steps == 3)
            means(worker).sender.flush(0.5)
        c.run(19.0, until=lambda c: means(c.workers[0]).synchronised_step == 3)
        assert means(c.workers[0]).synchronised_step == 3
        taken = common_model(c.workers[0])
        for worker in c.run(19.9).workers.values():
            np.testing.assert_array_equal(common_model(worker), taken)

    def test_a_slow_collector_does_not_delay_its_stripe(self) -> None:
        c = make(4, descend, paces=[Pace(STEP_S)] * 3 + [Pace(100 * STEP_S)])
        c.run(25.0)
        assert np.abs(common_model(c.workers[0]) - 1).max() < 0.3

    def test_a_proposal_counts_once_and_only_if_it_is_valid(self) -> None:
        c = make(3)
        c.run(5.0)
        worker = c.workers[0]
        own = means(worker).replica
        stripe = own.stripes.of_piece(0)[0]
        size = own.stripes.size(stripe)
        sent = sparse.encode_largest(np.arange(size), np.full(size, 100.0), size, UNIT, 4 * size)
        number = own.stripes.id_of(stripe)
        for each in (number, number, 0, 10**6):
            epoch = worker.peers[1].epoch
            message = m.Proposal(1, 0, epoch, own.history.root, 10**6, each, sent.layers)
            worker.receive(Packet(message, sent.payload), c.now_s)
        np.testing.assert_allclose(own.stripes.sums[stripe].values, 100, atol=1)
        assert worker.context.stats.refused == 2


def large_run(n: int, values: int = 24_000) -> Cluster:
    """Return a run with the real thresholds, and 1 bit for each value and step."""
    start = stream(0, "start").normal(size=values).astype(np.float32)
    limits = replace(LIMITS, chunk=values, bandwidth=values / 8 / STEP_S)
    return make(n, initial=np.tile(start, (n, 1)), steps=10, limits=limits)


@pytest.mark.long
def test_what_a_round_sends_does_not_shrink_with_the_run() -> None:
    sent = {}
    for n in (11, 12, 24):
        c = large_run(n)
        c.run(4.0)
        worker = c.workers[0]
        assert worker.context.stats.bytes_sent < 4.0 * worker.context.limits.bandwidth
        sent[n] = [len(at) for at, _ in means(worker).replica.own.proposed.values()]
    assert not sent[11]
    assert sent[24] == pytest.approx(sent[12], rel=0.25)
    assert sent[24][0] > 0.04 * 24_000
