"""Describe the speed-up of an unmodified script over training alone."""

from __future__ import annotations

from collections.abc import Iterable

from decent.files.records import SpeedupEstimate, Status, WorkerResult
from decent.runtime.shared.waiting import format_duration

WORTH = 1.05
"""the lowest speed-up that counts as a gain"""


def first_speedup_estimate(records: Iterable[Status | WorkerResult]) -> SpeedupEstimate | None:
    """Return the speed-up measurement of the worker that is fastest alone, or None."""
    found = [each["sooner"] for each in records if "sooner" in each and each["sooner"]["took_s"]]
    return min(found, key=lambda each: each["alone_s"] / each["took_s"], default=None)


def describe_speedup(sooner: SpeedupEstimate | None, workers_here: int) -> str:
    """Describe the speed-up over training alone in a sentence; empty if it was not measured."""
    if sooner is None or not sooner["took_s"]:
        return ""
    alone = "this machine alone" if workers_here == 1 else "one worker alone"
    speed = sooner["alone_s"] / sooner["took_s"]
    if speed < WORTH:
        return (
            f"dividing the steps does not help: {speed:.2f} times the speed of {alone}. A part of "
            "a step takes about as long as all of it, so try a larger batch"
        )
    saved = format_duration(sooner["alone_s"] - sooner["took_s"])
    return f"{speed:.2f} times as fast as {alone}, {saved} saved"
