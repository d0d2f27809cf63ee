"""Show networks that are trained independently, a few at a time: the live view of `decent experts
train`.

A network that still waits has the state "waiting" and its number of `steps`, so the remaining time
includes it.
"""

import heapq
import time
from collections import deque
from collections.abc import Callable, Sequence
from statistics import fmean
from typing import Any

from rich.console import Console

from decent.experts.model.records import COMMON
from decent.files.records import WorkerStatus
from decent.observe.formatting import Row, format_count
from decent.observe.live import (
    LiveView,
    describe_loss,
    describe_steps,
    progress_cells,
    steps_per_second,
)
from decent.runtime.shared.waiting import format_duration


class TrainingsView(LiveView):
    """The live view of independent trainings. Call it with each new status."""

    def __init__(
        self, console: Console, title: str, clock: Callable[[], float] = time.perf_counter
    ) -> None:
        super().__init__(console, title, clock=clock)
        self._speed = TrainingSpeedMeter(clock)

    def _describe(self) -> str:
        return describe_trainings(self._statuses)

    def _row(self, status: WorkerStatus) -> Row:
        return {"network": status.get("name", ""), **progress_cells(status)}


def describe_trainings(statuses: Sequence[WorkerStatus]) -> str:
    """Return a line like "training: 8 networks, 1 done, steps 0–4100 of 8000, loss 0.81"."""
    if not statuses:
        return "starting"
    states = [each.get("state") for each in statuses]
    parts = [format_count(len(statuses), "network")]
    if len(statuses) == 1:
        parts = [statuses[0].get("name", "")]
    for state in ("waiting", "done", "failed"):
        count = states.count(state)
        if 0 < count < len(states):
            parts.append(f"{count} {state}")
    left = [each for each in statuses if each.get("state") not in ("done", "failed")]
    training = [each for each in left if each.get("state") == "training"]
    parts += filter(None, [describe_steps(left, planned_by=left), describe_loss(training)])
    state = "training"
    if not left:
        state = "failed" if "failed" in states else "done"
    return f"{state}: {', '.join(parts)}"


class TrainingSpeedMeter:
    """Measures how fast networks are trained, from the statuses it is called with."""

    def __init__(self, clock: Callable[[], float] = time.perf_counter) -> None:
        self._clock = clock
        self._seen: dict[Any, deque[tuple[float, int]]] = {}
        """the steps of each network over time, while it is trained"""
        self._rates: dict[Any, float] = {}
        """the latest steps per second of each network, also of those that are done"""

    def __call__(self, statuses: Sequence[WorkerStatus]) -> str:
        """Return the training speed and remaining time, such as "350 steps/s each, 0:01:40 left".

        The time includes queued networks, unless they wait for the common model, whose speed says
        little about theirs. The text is empty if nothing trains or no speed is known yet.
        """
        training = [each for each in statuses if each.get("state") == "training"]
        for each in training:
            seen = self._seen.setdefault(each.get("name"), deque())
            if rate := steps_per_second(seen, each.get("step") or 0, self._clock()):
                self._rates[each.get("name")] = rate
        common = [each for each in training if each.get("name") == COMMON]
        if not common:
            self._rates.pop(COMMON, None)
        if not training or not self._rates:
            return ""
        rates = [
            self._rates[name] for each in training if (name := each.get("name")) in self._rates
        ]
        rate = fmean(rates or self._rates.values())
        digits = ".0f" if rate >= 100 else ".3g"
        speed = f"{rate:{digits}} steps/s each"
        if common:
            return f"{speed}, {format_duration(self._left_s(common))} left for the common model"
        return f"{speed}, {format_duration(self._left_s(statuses))} left"

    def _left_s(self, statuses: Sequence[WorkerStatus]) -> float:
        """Estimate the seconds until all networks are trained, at the current parallelism."""
        usual = fmean(self._rates.values())
        free_s = []  # when each of the present trainings ends
        waiting_s = []  # how long each of the others will take
        for each in statuses:
            left = (each.get("steps") or 0) - (each.get("step") or 0)
            needed_s = max(left, 0) / self._rates.get(each.get("name"), usual)
            if each.get("state") == "training":
                free_s.append(needed_s)
            elif each.get("state") == "waiting":
                waiting_s.append(needed_s)
        heapq.heapify(free_s)
        for needed_s in waiting_s:
            heapq.heapreplace(free_s, free_s[0] + needed_s)
        return max(free_s)
