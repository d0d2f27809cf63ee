"""Decide which contributions to a mean over all workers count.

Before any values are sent, each worker reports how much it has changed the common model (see
`changes`). The root of the tree reads all reports, and its verdict tells each worker its weight:

    held       its change is far larger than the others'. It has the weight 0, and keeps its values:
               the others may make the same change when they reach its step
    dropped    they have reached that step, and have not. It has the weight 0, and takes the mean
    suspect    its change is far larger, but no majority shows which side is wrong. It counts
    outdated   it has missed means, or a write that most scripts have made, so it would pull the
               model back. It has the weight 0

An outer step continues in the direction of the mean change. So there is none if a script has
written some of the values, or if an outage has made the change far larger than the next ones.

This protects against mistakes, such as a wrong learning rate or damaged data. It is no defence
against a worker that lies in its report. The steps of *sites* count whatever their size: with
different data they may differ that much, and nobody else has those data.

Reports are needed because a tree adds contributions up on the way, so no worker sees them all.

A refused worker gets the weight 0 instead of a shortened change: that would pull the model in the
same wrong direction in every mean. The verdict can also replace the outer step by a plain mean for
one fragment of the model. All workers need to do the same, or their anchors would differ.
"""

from collections.abc import Iterable, Sequence
from statistics import median_high, median_low

from decent.worker.wire.messages import MAX_REPORTS, Degree, Report, Verdict

FAR = 8.0
"""the ratio to the median from which a change counts as an outlier"""
FAR_IF_ABRUPT = 4.0
"""the outlier ratio if only this change is abrupt. A ruined model's changes grow no further"""
FAR_AGAIN = 2.0
"""the outlier ratio for a worker whose previous change was dropped"""
LAG = 5
"""local steps that the values in a mean may lack"""
BEHIND = 0.1
"""the fraction of another worker's steps that a model may lack in the final merge"""


def largest_change_reports(reports: Iterable[Report]) -> tuple[Report, ...]:
    """Return as many reports as fit into a message: those with the largest changes."""
    return tuple(sorted(reports, key=lambda each: (-each.change, each.worker))[:MAX_REPORTS])


def find_excluded_from_mean(reports: Sequence[Report], of_sites: bool = False) -> Verdict:
    """Decide which workers a periodic mean excludes, as outliers or as outdated."""
    refused, suspect = _find_outliers(reports, strict_from=Degree.ABRUPT)
    witnesses = [each for each in reports if _reference_update_size(each) > 0]
    if len(witnesses) == 1 and any(each.step == 0 for each in reports):
        refused = _reports_of_abrupt_changes(witnesses)  # until another worker has made a step
    if of_sites:
        refused, suspect = [*filter(has_replaced_values, refused)], []
    accepted = [each for each in reports if each not in refused]
    if not accepted:
        return Verdict()
    reached = median_low(each.step for each in accepted) - LAG
    dropped = [each for each in refused if each.held_at is not None and each.held_at <= reached]
    early, late = _find_uneven_writes(accepted)
    accepted = [each for each in accepted if each not in early]
    current = [each for each in accepted if each not in late]
    return Verdict(
        held=_workers_of(each for each in (*refused, *early) if each not in dropped),
        dropped=_workers_of(dropped),
        suspect=_workers_of(each for each in suspect if each not in early),
        outdated=_workers_of([*late, *_find_lagging_workers(current)]),
        plain=any(each.written or each.delayed for each in accepted),
    )


def find_excluded_from_merge(reports: Sequence[Report], of_sites: bool = False) -> Verdict:
    """Decide which workers the final merge excludes, as outliers or as outdated.

    A slow worker reports changes from any time after the others' end, so their last ones are no
    yardstick.
    """
    refused, suspect = _find_outliers(reports, strict_from=Degree.SUSPENDED)
    if of_sites:
        refused, suspect = [], []
    accepted = [each for each in reports if each not in refused]
    if not accepted:
        return Verdict()
    longest = max(accepted, key=lambda each: each.step)
    return Verdict(
        dropped=_workers_of(refused),
        suspect=_workers_of(suspect),
        outdated=_workers_of(each for each in accepted if _ended_early(each, longest)),
    )


def _find_outliers(
    reports: Sequence[Report], strict_from: Degree
) -> tuple[list[Report], list[Report]]:
    """Return the reports of updates far above the median size, as (excluded, only suspect).

    Changes of the degree `strict_from` or higher are also compared with the median's present
    change.
    """
    witnesses = sorted(
        (each for each in reports if _reference_update_size(each) > 0), key=_reference_update_size
    )
    if not witnesses:
        return [], []
    median = witnesses[(len(witnesses) - 1) // 2]
    far = [each for each in witnesses if _is_outlier(each, median, each.degree >= strict_from)]
    if 2 * len(far) < len(witnesses):
        return far, []
    abrupt = _reports_of_abrupt_changes(far)
    return abrupt, [each for each in far if each not in abrupt]


def _reports_of_abrupt_changes(reports: Sequence[Report]) -> list[Report]:
    return [each for each in reports if each.degree >= Degree.ABRUPT]


def _reference_update_size(report: Report) -> float:
    """Return the larger of a worker's current and usual update sizes.

    Its learning rate may have decayed before that of a slower worker.
    """
    return max(report.change, report.usual)


def _is_outlier(report: Report, median: Report, strict: bool) -> bool:
    ahead = max(1.0, report.step / max(1, median.step))  # as the learning rate in a warm-up
    factor = FAR
    if report.degree == Degree.SUSPENDED:
        factor = FAR_AGAIN
    elif report.degree == Degree.ABRUPT and median.degree < Degree.ABRUPT:
        factor = FAR_IF_ABRUPT
    limit = factor * _reference_update_size(median)
    is_behind = report.step < (1 - BEHIND) * median.step
    if strict and not is_behind and median.change > 0:
        # What remains of a ruined model is far larger than the others' changes once their learning
        # rate has decayed, and that rate could not repair the damage.
        limit = min(limit, FAR_IF_ABRUPT * median.change)
    return report.degree > Degree.SLIGHT and report.change > ahead * limit


def _find_uneven_writes(reports: Sequence[Report]) -> tuple[list[Report], list[Report]]:
    """Find workers whose script has overwritten parameters at a step that others have not reached.

    A mean of both would have neither the old values nor the new ones. So the smaller side waits:
    return the writers that have to be held, and the others that are outdated.
    """
    # A first report may have many steps of a script that constrains its weights after each.
    usual = max(each.usual for each in reports)
    unusual = [each for each in reports if each.usual or each.change > usual]
    writers = [*filter(has_replaced_values, unusual)]
    if not writers:
        return [], []
    step = min(each.step if each.held_at is None else each.held_at for each in writers)
    behind = [each for each in reports if not each.written and each.step < step + LAG]
    if not behind:
        return [], []
    return ([], behind) if 2 * len(writers) > len(reports) else (writers, [])


def has_replaced_values(report: Report) -> bool:
    """Return whether a change seems to come from a write such as `load_state_dict`."""
    is_first = report.degree > Degree.SLIGHT and not report.usual
    return report.written and (is_first or report.degree >= Degree.ABRUPT)


def _find_lagging_workers(reports: Sequence[Report]) -> list[Report]:
    """Return the workers that are at least two averaging rounds behind most others."""
    counts = [each.means for each in reports if each.means is not None]
    if not counts:
        return []
    latest = median_high(counts)
    return [each for each in reports if each.means is not None and each.means <= latest - 2]


def _ended_early(report: Report, longest: Report) -> bool:
    """Return whether a worker stopped so many steps before the `longest` that its model is too
    stale for the final merge.

    A worker that ended early because it is fast is not outdated: it has done as much as the others.
    """
    if report.means is None or report.step >= (1 - BEHIND) * longest.step:
        return False
    missed_share = 0.0
    if longest.means:
        missed_share = max(0.0, 1 - report.means / longest.means)
    lacks = longest.unshared + missed_share * (longest.step - longest.unshared)
    return lacks > max(BEHIND * longest.step, 4 * report.unshared)


def _workers_of(reports: Iterable[Report]) -> tuple[int, ...]:
    return tuple(sorted(each.worker for each in reports))
