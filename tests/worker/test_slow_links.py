"""Continuous means on links that limit them: the rate, and what is unsent at the end."""

from collections import deque
from dataclasses import replace

import numpy as np
import pytest
from msgspec.structs import replace as replace_fields

from decent.observe.changes import warn_of_changes
from decent.testing import Cluster
from decent.worker.continuous.sender import MUCH_UNSENT, NOTABLY_UNSENT
from decent.worker.continuous.uplink import LinkRate
from decent.worker.wire.messages import Part, Receipt, Timing

from .test_continuous import STEP_S, means, merged
from .test_dense import DENSE, START, STEPS, VALUES, mean_walk, workers


@pytest.mark.parametrize("first_share", [0.01, 1, 3])
@pytest.mark.parametrize("piece_s", [0.05, 0.15, 0.3])
def test_dense_updates_fill_a_link_without_a_long_queue(piece_s: float, first_share: float) -> None:
    """The link carries one byte a second. Receipts wait in as long a queue on their way back."""
    random = np.random.default_rng(0)
    link = LinkRate(first_share)
    receipts: deque[tuple[float, Receipt]] = deque()
    now_s = free_s = 0.0
    sent = []
    for _ in range(600):
        while receipts and receipts[0][0] <= now_s:
            link.on_receipt(receipts.popleft()[1], 0.0, is_damped=True)
        planned_s = min(2 * piece_s, piece_s / link.rate)  # below that, the code is sparse
        queue_s = max(0.0, free_s - now_s)
        free_s = now_s + queue_s + planned_s * link.rate
        delay_s = free_s - now_s + random.exponential(0.03)
        receipt = Receipt(Timing(now_s, planned_s, link.rate), delay_s)
        receipts.append((now_s + delay_s + queue_s + 0.05, receipt))
        sent.append((planned_s / 0.9, planned_s * link.rate, queue_s))
        now_s += planned_s / 0.9
    took_s, carried, queued_s = np.mean(sent[200:], axis=0)
    assert carried / took_s > 0.8
    assert queued_s < 0.1 + piece_s / 2


@pytest.mark.parametrize(("burst_s", "least"), [(0, 0.75), (0.3, 0.5), (1, 0.15)])
@pytest.mark.parametrize("first_share", [0.1, 1, 3])
def test_small_updates_and_bursts_do_not_upset_the_rate(
    first_share: float, burst_s: float, least: float
) -> None:
    """The link carries one byte a second, and lets a burst pass at once after a pause."""
    link = LinkRate(first_share)
    receipts: deque[tuple[float, Receipt]] = deque()
    now_s = free_s = 0.0
    rates = []
    for planned_s in [0.8, 0.8, 0.8, 0.02] * 100:
        while receipts and receipts[0][0] <= now_s:
            link.on_receipt(receipts.popleft()[1], 0.0, is_damped=True)
        free_s = max(free_s, now_s - burst_s) + planned_s * link.rate
        delay_s = max(0.0, free_s - now_s)
        receipt = Receipt(Timing(now_s, planned_s, link.rate), delay_s)
        receipts.append((now_s + delay_s + 0.05, receipt))
        rates.append(link.rate)
        now_s += planned_s
    assert min(rates[100:]) > least
    assert np.mean(rates[100:]) > 0.75


def pair(bits: float, **limits: float) -> Cluster:
    """Return two workers whose link carries so many `bits` per parameter in the whole training."""
    bandwidth = bits * VALUES / 8 / (STEPS * STEP_S)
    return workers(2, limits=replace(DENSE, bandwidth=bandwidth, **limits))


@pytest.mark.parametrize(("bits", "is_coarse"), [(0.5, True), (2, True), (40, False)])
def test_the_merge_is_a_mean_of_the_models_if_much_is_unsent(bits: float, is_coarse: bool) -> None:
    c = pair(bits)
    direction = mean_walk(2) - START
    assert np.dot(merged(c) - START, direction) / np.dot(direction, direction) > 0.97
    assert means(c.workers[0]).merges_coarsely == is_coarse
    assert c.workers[0].context.stats.unsent_share < NOTABLY_UNSENT
    assert 8 * c.workers[0].context.stats.bytes_sent / VALUES < bits + 2


def test_a_script_gets_a_mean_if_much_is_unsent_and_that_is_the_merge() -> None:
    limits = replace(DENSE, bandwidth=VALUES / 8 / (STEPS * STEP_S))
    c = workers(3, limits=limits, merge=False, shares_progress=True).run((STEPS + 2) * STEP_S)
    for worker in c.workers.values():
        worker.run_progress.training = replace_fields(worker.run_progress.training, part=Part())
        means(worker).sender.flush(1.0)
    c.run(c.now_s + 10)
    assert [each.method.mean_model.step for each in c.workers.values()] == [-STEPS] * 3
    c.workers[1].meet(c.now_s)
    c.run(c.now_s + 4 * STEPS * STEP_S)
    assert [each.method.mean_model.step for each in c.workers.values()] == [STEPS] * 3
    saved = np.concatenate([values for _, values in c.workers[0].method.mean_model.spans()])
    direction = mean_walk(3) - START
    assert np.dot(saved - START, direction) / np.dot(direction, direction) > 0.97
    sent = c.workers[0].context.stats.bytes_sent
    for me, worker in c.workers.items():
        means(worker).drop_unsent_changes()
        c.merges[me] = worker.reduce(0, worker.slots.array[0], 1.0, c.now_s)
    c.run(c.now_s + 20)
    assert all(np.array_equal(each.result, saved) for each in c.merges.values())
    assert c.workers[0].context.stats.bytes_sent < 1.05 * sent


@pytest.mark.parametrize("drops", [False, True])
def test_a_merge_of_whole_models_lacks_only_what_was_dropped(drops: bool) -> None:
    c = pair(0.5, merges_whole=True).run(0.8 * STEPS * STEP_S)
    if drops:
        means(c.workers[0]).drop_unsent_changes()
    c.run(1.5 * STEPS * STEP_S)
    assert not means(c.workers[0]).open
    assert (c.workers[0].context.stats.unsent_share > MUCH_UNSENT) == drops


@pytest.mark.parametrize(("share", "warnings"), [(0.1, 0), (0.5, 1)])
def test_the_summary_says_if_much_was_never_sent(share: float, warnings: int) -> None:
    found = warn_of_changes([{"id": 0, "stats": {"unsent_share": share}}])
    assert (
        sum("could not send 50% of its changes" in each for each in found) == len(found) == warnings
    )
