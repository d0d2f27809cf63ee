"""Kill workers at random times and restart them, while the others continue to train.

They are real processes of this machine, many more than it has cores. So the model is small, and a
step lasts `step_s`. SIGKILL ends the training process and the communicator of a worker.
"""

from __future__ import annotations

import json
import os
import signal
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import compress
from pathlib import Path
from statistics import mean, median
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

from decent import config as configs
from decent.dev.reproduce import Progress, style
from decent.launcher import launch
from decent.topology import Topology

Figures = dict[str, Any]
Statuses = list[dict[str, Any]]


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    steps = round(settings["duration_s"] / settings["step_s"])
    name = "decent.dev.chaos.task:PacedTask"
    task = f'task={{name = "{name}", step_s = {settings["step_s"]}, hidden = 32}}'
    given = [f"{key}={json.dumps(value)}" for key, value in settings["run"].items()]
    config = configs.load(None, [task, f"steps={steps}", *given])
    churn = Churn(config.make_topology(), settings, progress)
    with TemporaryDirectory() as home:
        outcome = launch(config, Path(home) / "run", on_status=churn.watch)
    minutes = [*churn.minutes()]
    returns_s, neighbours_s = churn.recovery_times()
    return {
        "kills": len(churn.kills), "minutes": minutes, "least": min(minutes), "mean": mean(minutes),
        "merged": len(outcome["merged_among"]),
        "table": [{
            "workers": config.workers, "killed": len(churn.kills),
            "exchanging in a minute, of those alive": f"{mean(minutes):.1%}",
            "the worst minute": f"{min(minutes):.1%}",
            "until a neighbour exchanges again, s": median(neighbours_s),
            "until the killed one does, s": median(returns_s),
            "merged": len(outcome["merged_among"]),
        }],
    }  # fmt: skip


class Churn:
    """Kills workers, and notes when each worker has exchanged."""

    def __init__(self, topology: Topology, settings: Figures, progress: Progress) -> None:
        self.kills: list[tuple[float, int]] = []
        self._exchanged_s: list[list[float]] = [[] for _ in range(topology.n)]
        self._not_training_s: list[list[float]] = [[] for _ in range(topology.n)]
        self._neighbours = [topology.neighbours(me) for me in range(topology.n)]
        self._exchanges = [0.0] * topology.n
        self._progress = progress
        self._rng = np.random.default_rng(0)
        self._interval_s = 3600 / settings["kills_per_hour"]
        self._duration_s = settings["duration_s"]
        self._start_s = 0.0  # when all workers had begun to train
        self._next_kill_s = 0.0

    def watch(self, statuses: Statuses) -> None:
        """Note the exchanges, and kill a worker if it is time. The launcher calls this."""
        if not self._start_s:
            if any(each["state"] != "training" for each in statuses):
                return
            self._start_s = time.monotonic()
            self._next_kill_s = float(self._rng.exponential(self._interval_s))
        now_s = time.monotonic() - self._start_s
        self._progress(f"{len(self.kills)} killed", min(now_s / self._duration_s, 1.0))
        for each in statuses:
            me = each["worker"]
            exchanges = each.get("exchanges") or 0.0
            if exchanges > self._exchanges[me] and each["state"] == "training":
                self._exchanged_s[me].append(now_s)
            self._exchanges[me] = exchanges
            if each["state"] != "training":
                self._not_training_s[me].append(now_s)
        if self._next_kill_s < now_s < 0.9 * self._duration_s:
            self._kill(statuses, now_s)

    def _kill(self, statuses: Statuses, now_s: float) -> None:
        alive = [each for each in statuses if each["state"] == "training"]
        victim = alive[int(self._rng.integers(len(alive)))]
        self.kills.append((now_s, victim["worker"]))
        self._next_kill_s = now_s + float(self._rng.exponential(self._interval_s))
        for name in ("pid", "communicator"):
            with suppress(ProcessLookupError, KeyError):
                os.kill(victim[name], signal.SIGKILL)

    def minutes(self) -> Iterator[float]:
        """Yield for each minute the share of the workers training at its end that exchanged in
        it."""
        for start_s in np.arange(0.0, self._duration_s - 59, 60.0):
            end_s = start_s + 60
            training = [not _any(each, end_s - 1, end_s) for each in self._not_training_s]
            exchanged = compress(self._exchanged_s, training)
            yield mean(_any(each, start_s, end_s) for each in exchanged)

    def recovery_times(self) -> tuple[list[float], list[float]]:
        """Return the seconds from each kill to the next exchange of the killed worker, and of each
        of its neighbours."""
        returns_s = [self._next_exchange_s(me, at_s) - at_s for at_s, me in self.kills]
        neighbours_s = [
            self._next_exchange_s(each, at_s) - at_s
            for at_s, me in self.kills
            for each in self._neighbours[me]
        ]
        return returns_s, neighbours_s

    def _next_exchange_s(self, me: int, after_s: float) -> float:
        return next((s for s in self._exchanged_s[me] if s > after_s), float("inf"))


def _any(times: list[float], start_s: float, end_s: float) -> bool:
    return any(start_s <= s < end_s for s in times)


def plot(figures: Figures, folder: Path) -> None:
    figure, axes = style.panels(1, width=6.4)
    style.line(axes, range(1, len(figures["minutes"]) + 1), figures["minutes"], "exchanging")
    style.finish(axes, x="minute", y="share of those alive")
    style.save(figure, folder / "minutes.svg")
