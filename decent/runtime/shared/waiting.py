"""Say for which workers a finished one waits, in its log and in the launcher's display."""

from __future__ import annotations

from collections.abc import Mapping

SHOWN = 4
"""the most workers that are named"""


def format_duration(seconds: float) -> str:
    """Return a duration as hours, minutes and seconds, such as 1:02:03."""
    whole = round(seconds)
    return f"{whole // 3600}:{whole // 60 % 60:02d}:{whole % 60:02d}"


def describe_wait(unfinished_s: Mapping[str, float | None]) -> str:
    """Return a message that says which workers are awaited, and how long; empty if none is.

    `unfinished_s` has the time that each still needs, or None if that is unknown.
    """
    if not unfinished_s:
        return ""
    names = ", ".join([*unfinished_s][:SHOWN])
    if len(unfinished_s) > SHOWN:
        names += f" and {len(unfinished_s) - SHOWN} more"
    times_s = [each for each in unfinished_s.values() if each is not None]
    how_long = ""
    if len(times_s) == len(unfinished_s):
        how_long = f" for about {format_duration(max(times_s))}"
    return f"waiting{how_long} for worker {names} (`decent finish DIR` merges now)"
