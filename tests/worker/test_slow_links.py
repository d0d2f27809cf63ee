"""Continuous means on links that limit them: the rate, and what is unsent at the end."""

from __future__ import annotations

from collections import deque
from dataclasses import replace

import numpy as np
import pytest

from decent.observe.changes import warn_of_changes
from decent.testing import Cluster
from decent.worker.continuous.sender import MUCH_UNSENT
from decent.worker.continuous.uplink import LinkRate
from decent.worker.wire.messages import Receipt, Timing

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


def pair(bits: float, **limits: float) -> Cluster:
    """Return two workers whose link carries so many `bits` per parameter in the whole training."""
    bandwidth = bits * VALUES / 8 / (STEPS * STEP_S)
    return workers(2, limits=replace(DENSE, bandwidth=bandwidth, **limits))


@pytest.mark.long(unless=["20-False-True"])
@pytest.mark.parametrize(
    ("bits", "needs_overtime", "is_enough"),
    [(0.5, True, False), (2, True, True), (20, False, True)],
)
def test_the_end_takes_longer_only_while_much_is_unsent(
    bits: float, needs_overtime: bool, is_enough: bool
) -> None:
    usual = pair(bits)
    hurried = pair(bits, overtime=0.0)
    lacking = [
        np.var(merged(c) - mean_walk(2)) / np.var(mean_walk(2) - START) for c in (usual, hurried)
    ]
    assert (lacking[0] < 0.9 * lacking[1]) == needs_overtime
    assert usual.now_s - hurried.now_s <= needs_overtime * 1.1 * STEPS * STEP_S
    share = usual.workers[0].context.stats.unsent_share
    assert share == pytest.approx(lacking[0], abs=0.05)
    assert (share <= MUCH_UNSENT) == is_enough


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
