"""Say what a worker waits for, in its log and in the launcher's display.

A wait either has a time limit, or is explained every REMIND_S.
"""

import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress

from decent.errors import RuntimeFault
from decent.files.records import WorkerStatus
from decent.files.reminders import REMIND_S
from decent.files.worker_log import say

STALLED_S = 30.0
STALLED_STEPS = 3
"""A peer has stalled if it makes no step in this time, plus that of so many steps."""
IF_STUCK = "If this does not end, look into the workers' log.txt, and stop the run with Ctrl-C"
SHOWN = 4
"""the most workers that are named"""


class Reminder:
    """Explains a long wait of the worker `me`. It is a context manager around the waiting loop.

    `report` sends a status to the launcher, which shows the log of only one worker.
    """

    def __init__(
        self, me: int, report: Callable[[WorkerStatus], None] = lambda status: None
    ) -> None:
        self._me = me
        self._report = report
        self._due_s = time.perf_counter() + REMIND_S
        self._is_shown = False

    def __enter__(self) -> Reminder:
        return self

    def __exit__(self, *_: object) -> None:
        if self._is_shown:
            with suppress(RuntimeFault):  # the launcher has ended
                self._report({"doing": ""})

    def remind(self, text: str) -> None:
        """Say `text` and what the user can do, if that is due. Call it in each turn of the loop."""
        now_s = time.perf_counter()
        if now_s > self._due_s:
            self._due_s = now_s + REMIND_S
            self._is_shown = True
            say(f"worker {self._me}: {text}. {IF_STUCK}")
            self._report({"doing": f"{text}. {IF_STUCK}"})


class Stalls:
    """Notices peers that are alive, but stay at one step while this worker waits for them."""

    def __init__(self) -> None:
        self._seen: dict[int, tuple[int, float]] = {}  # each peer's step, and when it was new

    def has_stalled(self, worker: int, step: int, step_s: float) -> bool:
        """Return whether `worker`, whose steps take `step_s`, has been at `step` for too long."""
        now_s = time.perf_counter()
        if worker not in self._seen or self._seen[worker][0] != step:
            self._seen[worker] = step, now_s
        return now_s > self._seen[worker][1] + STALLED_S + STALLED_STEPS * step_s


def name_workers(workers: Iterable[object]) -> str:
    """Return words such as "worker 1, 2, 3, 4 and 2 more"."""
    names = [*map(str, workers)]
    if not names:
        return "the other workers"
    text = f"worker {', '.join(names[:SHOWN])}"
    if len(names) > SHOWN:
        text += f" and {len(names) - SHOWN} more"
    return text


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
    times_s = [each for each in unfinished_s.values() if each is not None]
    how_long = ""
    if len(times_s) == len(unfinished_s):
        how_long = f" for about {format_duration(max(times_s))}"
    return f"waiting{how_long} for {name_workers(unfinished_s)} (`decent finish DIR` merges now)"
