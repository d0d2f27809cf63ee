"""Warn about workers whose model updates were outliers, unsent or empty.

Every worker knows the verdicts on all means in which it took part (see `worker.means.screening`).
So the summary of each machine names the workers of other machines too.
"""

from collections.abc import Sequence

from decent.files.records import WorkerResult
from decent.observe.formatting import format_workers
from decent.worker.continuous.sender import MUCH_UNSENT

CHECK = "Check its learning rate and its data"
OFTEN = 3
"""the number of suspect updates at which a worker is named; a single one may be a false alarm"""


def warn_of_changes(results: Sequence[WorkerResult], is_cut_short: bool = False) -> list[str]:
    """Return warnings about workers whose updates were outliers, unsent or empty.

    If a worker's run `is_cut_short`, unsent changes show a slow link only for those that merged.
    """
    left_out = workers_in_counter(results, "left_out")
    suspects = [(each.get("stats") or {}).get("suspect") or {} for each in results]
    frequent = {int(worker) for each in suspects for worker in each if each[worker] >= OFTEN}
    found = [
        f"worker {worker} changed the model far more than the other workers, so these changes "
        f"were left out. {CHECK}"
        for worker in left_out
    ]
    found += [
        f"worker {worker} changed the model far more than the other workers. Its changes were "
        "used, because no majority showed which size is right. Compare the learning rates"
        for worker in sorted(frequent - {*left_out})
    ]
    outdated = workers_in_counter(results, "outdated")
    if outdated:
        found.append(
            f"{format_workers(outdated)} had far fewer steps to do than others, and ended early. "
            "The final merge left out these outdated models; what their means had shared is in it. "
            "If the workers' data differ, give all the same number of steps"
        )
    found += [
        f"worker {each['id']} could not send {share:.0%} of its changes in time, so the merged "
        "model is worse than it could be. Use fewer workers or a faster link, or train an adapter"
        for each in results
        if not is_cut_short or len(each.get("merged_among") or []) > 1
        if (share := (each.get("stats") or {}).get("unsent_share", 0)) > MUCH_UNSENT
    ]
    unchanged = [each["id"] for each in results if each.get("unchanged")]
    if unchanged:
        found.append(
            f"{format_workers(unchanged)} never changed the parameters, and so had nothing to "
            "send. Check that the script calls optimizer.step(), with a learning rate above 0"
        )
    return found


def workers_in_counter(results: Sequence[WorkerResult], counter: str) -> list[int]:
    """Return the worker ids that appear under `stats[counter]` in any of the results."""
    stats = [each.get("stats") or {} for each in results]
    return sorted({int(worker) for each in stats for worker in each.get(counter) or ()})
