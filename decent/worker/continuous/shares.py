"""How much the updates of each worker count, if workers differ in speed or in their data.

Worker i makes s_i steps in a second, and learns from r_i samples then. Its *share* of the common
model's movement is

    p_i ∝ weight_i · r_i^γ        γ = 1    the same data: every sample counts alike
                                  γ = ½    private data. With 0 speed would not matter at all, but
                                           the noise of a slow worker's few steps spoils the model

A slow worker has its share with fewer steps, so its updates are multiplied by p_i · s/s_i, where
s = Σ p_j·s_j is the pace of the common model (as in FedNova: Wang et al., arXiv 2007.07481). At
equal speeds that is p_i, and the shares are the weights.

If the workers divide each step of one script, all have the same pace, and p_i is the worker's share
of a step's samples. Sites that keep in step (see `lockstep`) have p_i ∝ their samples, and s_i is
the share of the ticks in which they make a step.
"""

from collections.abc import Sequence
from typing import NamedTuple

from decent.worker.progress import ProgressTracker, pace_of, samples_per_step
from decent.worker.wire import messages as m

SAME, PRIVATE = 1.0, 0.5
"""the values of γ"""
EQUAL = 0.8
"""a worker with this share of the highest speed counts as equally fast"""
MOST_FACTOR = 2.0
"""the maximum factor by which a slow worker's update is scaled"""


class WeightedWorker(NamedTuple):
    """A worker, with its report on its progress if there is one."""

    weight: float
    progress: m.Progress | None


class UpdateWeight(NamedTuple):
    """How much one worker's updates count in the common model."""

    share: float
    factor: float
    """the factor by which the worker's updates are scaled"""
    speed: float
    """its samples in a second, divided by those of the fastest worker"""
    machines: float
    """the effective number of workers: how many of the fastest would give equally little noise"""


def update_weight_of(members: Sequence[WeightedWorker]) -> UpdateWeight:
    """Return how much the updates of `members[0]` count, given all weights and speeds."""
    reports = [each.progress or m.Progress(m.Training()) for each in members]
    parts = [each.training.part for each in reports]
    fingerprints = {each.training.data for each in reports} - {0}
    if parts[0] is not None and not parts[0].is_whole and len(fingerprints) < 2:
        total = sum(each.share for each in parts if each is not None)
        share = parts[0].share / max(1.0, total)  # while parts change, reports may add up to more
        return UpdateWeight(share, share, 1.0, 1.0)

    are_sites = reports[0].training.site is not None
    if are_sites:
        paces = [pace_of(each.training) for each in reports]
        batches = [samples_per_step(each.training) for each in reports]
    else:
        shortest_s = min((each.step_s for each in reports if each.step_s), default=0.0)
        paces = [_relative_speed(shortest_s, each.step_s) for each in reports]
        batches = [each.training.batch for each in reports]
    if not all(batches):
        batches = [1] * len(members)
    rates = [pace * batch for pace, batch in zip(paces, batches, strict=True)]
    rates = [rate / max(rates) for rate in rates]

    exponent = PRIVATE if len(fingerprints) > 1 and not are_sites else SAME
    counted = [
        each.weight * rate**exponent if part is None or part.share else 0.0
        for each, rate, part in zip(members, rates, parts, strict=True)
    ]
    total = sum(counted)
    if not total:
        return UpdateWeight(0.0, 0.0, rates[0], 1.0)
    shares = [each / total for each in counted]
    factor = shares[0]
    if min(paces) < 1:
        pace = sum(share * own for share, own in zip(shares, paces, strict=True))
        factor = min(MOST_FACTOR, shares[0] * pace / paces[0])
    noise = sum(share**2 / rate for share, rate in zip(shares, rates, strict=True))
    return UpdateWeight(shares[0], factor, 1.0 if are_sites else rates[0], max(1.0, 1 / noise))


def relative_weight(progress: ProgressTracker, weighs_by_speed: bool) -> float:
    """Return the weight of a worker that knows only its neighbours, relative to the fastest.

    With different data that is r^γ/s, so that its fewer steps do not lower its share again.
    """
    part = progress.training.part
    is_divided = part is not None and not (part.is_whole and part.share)
    if not weighs_by_speed or is_divided or progress.training.site:
        return progress.batch_share
    reports = progress.all_reports()
    speed = update_weight_of([WeightedWorker(1.0, each) for each in reports]).speed
    if not progress.data_differ:
        return speed
    shortest_s = min((each.step_s for each in reports if each.step_s), default=0.0)
    pace = _relative_speed(shortest_s, reports[0].step_s)
    return min(MOST_FACTOR, float(speed**PRIVATE) / pace)


def _relative_speed(shortest_s: float, step_s: float) -> float:
    """Return a worker's speed relative to the fastest; 1 if it is nearly as fast or unknown."""
    return 1.0 if EQUAL * step_s <= shortest_s else max(1e-6, shortest_s / step_s)
