"""Describe the speed-up over training alone, and what limits it."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from decent.files.records import SpeedupEstimate, WorkerResult, WorkerStatus
from decent.runtime.shared.waiting import format_duration

WORTH = 1.05
"""the lowest speed-up that counts as a gain"""
NOTABLE = 0.1
"""the share of the training's time from which a cause of delay is named"""
LEAST_ROUNDS = 10
"""rounds of updates before which the speed of a link is not known"""
OF_STEPS = "this compares the time for the same steps, not for the same loss"
LIMITS = {
    "whole batches": "limited by the script: its steps are not divided among the machines",
    "small batches": "limited by small batches: much of a step does not get shorter with fewer "
    "samples. Try a larger batch",
    "busy cores": "limited by the processor: training has to wait for a free core",
    "shared device": "limited by the device that the workers share. To see whether they gain "
    "anything, time the command without decent",
    "waiting": "limited by waiting for a machine that is slower, or pauses",
    "pauses": "limited by work between the steps, such as tests and checkpoints",
    "machines": "limited only by the speed of the machines",
    "link": "limited by the link: updates arrive late, so the loss may fall more slowly",
    "processor": "limited by the processor: it can send updates only every few steps, so the loss "
    "may fall more slowly",
}


def first_speedup_estimate(
    records: Iterable[WorkerStatus | WorkerResult],
) -> SpeedupEstimate | None:
    """Return the speed-up measurement of the worker that is fastest alone, or None."""
    found = [each["sooner"] for each in records if "sooner" in each and each["sooner"]["took_s"]]
    return min(found, key=lambda each: each["alone_s"] / each["took_s"], default=None)


def speedup_with_start(sooner: SpeedupEstimate, wall_s: float | None) -> float | None:
    """Return the speed-up of a whole run that took `wall_s`; None if its start is not known."""
    if not wall_s or "start_s" not in sooner:
        return None
    return (sooner["start_s"] + sooner["alone_s"]) / wall_s


def describe_speedup(
    sooner: SpeedupEstimate | None, workers_here: int, wall_s: float | None = None
) -> str:
    """Describe the speed-up over training alone in a sentence; empty if it was not measured."""
    if sooner is None or not sooner["took_s"]:
        return ""
    alone = "this machine alone" if workers_here == 1 else "one worker alone"
    speed = sooner["alone_s"] / sooner["took_s"]
    if speed < WORTH:
        return f"no gain: {speed:.2f} times the speed of {alone}"
    whole = speedup_with_start(sooner, wall_s)
    if whole is not None and speed > WORTH * whole:
        return f"{speed:.2f} times as fast as {alone}; {whole:.2f} times with the start"
    saved = format_duration(sooner["alone_s"] - sooner["took_s"])
    return f"{speed:.2f} times as fast as {alone}, {saved} saved"


def find_limits(records: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return what slows down the steps, and what slows down the updates, as keys of `LIMITS`.

    `records` are the statuses or the results of workers. Those that have met no peer are left out.
    """
    records = [each for each in records if (each.get("stats") or each).get("means")]
    found = []
    lost = [(share, cause) for each in records for cause, share in each.get("lost", {}).items()]
    share, cause = max(lost, default=(0.0, ""))
    if share >= NOTABLE:
        found.append(cause)
    for counters in (each.get("stats") or each for each in records):
        rounds = max(LEAST_ROUNDS, counters.get("means", 0))
        for cause in ("link", "processor"):
            if counters.get(f"{cause}_bound_rounds", 0) > rounds / 2:
                return [*found, cause]
    is_measured = any("small batches" in each.get("lost", {}) for each in records)
    return ["machines"] if is_measured and not found else found


def describe_limits(limits: Iterable[str]) -> list[str]:
    """Return a sentence for each of the limits that this version knows."""
    return [LIMITS[each] for each in limits if each in LIMITS]
