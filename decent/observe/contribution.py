"""How much of a worker's training has reached the others.

A worker's contribution is the share of its local steps that were done before its last complete
exchange, or before its last mean over all workers. Each of these gives other workers the effect of
all steps so far. If its model counts in a merge with others, they get everything: its
contribution is 1. If it exchanged with no worker and was merged with none, it is 0.
"""

from collections.abc import Mapping
from statistics import median
from typing import Any

from decent.config.averaging import METHODS, works_on_edges
from decent.files.records import MethodNames, WorkerResult, WorkerStatus
from decent.observe.formatting import format_count, format_workers

LOW = 0.5
"""A lower contribution is worth a warning."""
SLOW = 0.04
"""A worker with a lower share of the highest speed is told that it adds little."""
LEAST_SIGN_RATE = 0.1
"""Gossip in one bit is worth a warning with fewer exchanges per worker and step."""
LEAST_EXCHANGES = 4
"""So is another named method with fewer exchanges or means for each worker in the whole run."""
REMEDIES = {
    "peer expected": "check that its neighbours can be reached",
    "peer silent": "check the connection to its neighbours",
    "peer dead": "check the connection to its neighbours",
    "bandwidth": "lower topology.rate, or choose an exchange.codec that sends less",
}
"""a reason for skipped exchanges → what to do"""


def contribution(
    steps: float | None, counters: Mapping[str, Any], merged_among: list[int] | None = None
) -> float | None:
    """Return the fraction of a worker's `steps` whose effect has reached other workers; None if it
    is unknown, or if the worker has no peers."""
    if merged_among and len(merged_among) > 1:
        return 1.0
    shared = counters.get("shared_steps")
    if not steps or shared is None:
        return None
    return min(1.0, float(shared) / steps)


def _local_steps(record: WorkerStatus | WorkerResult, otherwise: int | None) -> int | None:
    """Return a worker's own steps plus the step at which it joined; `otherwise` if unknown."""
    if "own_steps" not in record:
        return otherwise
    return record["own_steps"] + record.get("joined_after", 0)


def contribution_from_status(status: WorkerStatus) -> float | None:
    """Return the fraction of a running worker's steps that has reached other workers."""
    merged_among = (status.get("result") or {}).get("merged_among")
    return contribution(_local_steps(status, status.get("step")), status, merged_among)


def contribution_from_result(result: WorkerResult) -> float | None:
    """Return the fraction of a finished or failed worker's steps that reached other workers."""
    counters = result.get("stats") or result
    merged_among = None if _was_left_out(result) else result.get("merged_among")
    return contribution(_local_steps(result, result.get("steps")), counters, merged_among)


def _was_left_out(result: WorkerResult) -> bool:
    return result.get("id") in (result.get("stats") or {}).get("weightless", ())


def describe_slow_workers(counters: Mapping[str, Any], worker: int | None = None) -> str:
    """Return a warning if a worker is too slow to matter; `counters` is its status or stats."""
    speed = counters.get("speed") or 1.0
    if speed >= SLOW:
        return ""
    who = counters.get("worker", worker)
    return f"worker {who} is about {1 / speed:.0f} times slower than the fastest, and adds little"


def warn_of_low_contribution(results: list[WorkerResult]) -> list[str]:
    """Return a warning, with cause and remedy, if few of a worker's steps reached the others."""
    shares = {
        each["id"]: contribution_from_result(each) for each in results if not _was_left_out(each)
    }
    low = {me: share for me, share in shares.items() if share is not None and share < LOW}
    if not low:
        return []
    lowest = min(low, key=lambda me: low[me])
    result = next(result for result in results if result["id"] == lowest)
    share = f"{100 * low[lowest]:.0f} %"
    if len(low) == 1:
        what = f"only {share} of the steps of worker {lowest} reached other workers"
    else:
        what = (
            f"less than half of the steps of {format_workers([*low])} reached other workers; "
            f"of worker {lowest}, only {share}"
        )
    return [f"{what}: {_explain_low_contribution(result)}"]


def warn_of_rare_exchanges(results: list[WorkerResult], method: MethodNames) -> list[str]:
    """Return a warning if the workers of a named method have averaged, but far too rarely."""
    merged = [each for each in results if len(each.get("merged_among") or ()) > 1]
    if not merged or method["averaging"] not in METHODS:
        return []
    steps = median(each.get("own_steps") or 0 for each in merged)
    count = median(map(_exchanges_of, merged))
    if method["codec"] == "sign":
        is_enough = count >= LEAST_SIGN_RATE * steps
        remedy = "Use longer steps (a larger batch), faster links, or a schedule with more contacts"
    else:
        is_enough = count >= LEAST_EXCHANGES
        remedy = f"To train together, {_remedy_for_method(merged[0] | {'method': method})}"
    if is_enough or not count:
        return []
    times = format_count(round(count), "time")
    return [
        f"a worker averaged its model only {times} in {steps:.0f} steps, so the merged model may "
        f"be worse than that of one machine. {remedy}"
    ]


def _exchanges_of(result: WorkerResult) -> float:
    stats = result.get("stats") or {}
    exchanges = (stats.get("values_mixed") or 0) / (result.get("parameters") or 1)
    return float(exchanges + (stats.get("means") or 0))


def _explain_low_contribution(result: WorkerResult) -> str:
    stats = result.get("stats") or {}
    shared = int((stats or result).get("shared_steps") or 0)
    skipped = stats.get("skipped") or {}
    reason = max(skipped, key=lambda each: skipped[each], default="")
    if shared:
        why = f"it was not merged, and its last exchange was after step {shared}"
    else:
        why = "it was not merged, and completed no exchange"
    if reason:
        why += f" (skipped {skipped[reason]} times: {reason})"
    return f"{why}. To lose less, {REMEDIES.get(reason) or _remedy_for_method(result)}"


def _remedy_for_method(result: WorkerResult) -> str:
    """Return advice, for the run's averaging method, on getting more updates to other workers."""
    method = result.get("method")
    if method and (method["schedule"] == "continuous" or method.get("codec") == "sign"):
        return "check the connection to its peers"
    takes_means = (result.get("stats") or {}).get("means_due")
    averaging = method["averaging"] if method else None
    if takes_means or (averaging is not None and not works_on_edges(averaging)):
        return "average more often, with a lower schedule.every"
    return "exchange more often, with a higher topology.rate"
