"""Detect that a run hangs, and say what its workers were doing."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from decent.errors import RuntimeFault
from decent.files.records import WorkerStatus
from decent.files.run_folder import RunFolder
from decent.launcher.worker_process import ENDED
from decent.process.failure import last_line


class RunStalled(RuntimeFault):
    """A run makes no progress any more."""


class Watchdog:
    """Raises `RunStalled` if a worker, or the whole run, makes no progress for `idle_s` seconds,
    or if the run takes more than `total_s` seconds from the first call on."""

    def __init__(self, idle_s: float, total_s: float) -> None:
        self._idle_s = idle_s
        self._total_s = total_s
        self._start_s: float | None = None
        self._progress: dict[int, tuple[Any, float]] = {}  # worker → its progress, and since when

    def check(self, statuses: Sequence[WorkerStatus], now_s: float) -> None:
        """Raise RunStalled if these statuses have not changed for too long."""
        if self._start_s is None:
            self._start_s = now_s
        for each in statuses:
            worker = each["worker"]
            progress = each["state"], each.get("step")
            if worker not in self._progress or self._progress[worker][0] != progress:
                self._progress[worker] = progress, now_s
            idle_s = now_s - self._progress[worker][1]
            if each["state"] == "training" and idle_s > self._idle_s:
                raise RunStalled(f"worker {worker} has made no step for {idle_s:.0f} s")
        if all(each["state"] in ENDED for each in statuses):
            return
        idle_s = now_s - max(since_s for _, since_s in self._progress.values())
        if idle_s > self._idle_s:
            raise RunStalled(f"no worker has made progress for {idle_s:.0f} s")
        if now_s - self._start_s > self._total_s:
            raise RunStalled(f"the run has not ended after {now_s - self._start_s:.0f} s")


def describe_unfinished(run: Path, statuses: Sequence[WorkerStatus]) -> list[str]:
    """Return what each worker that has not ended did last, by its status, trace and log."""
    descriptions = []
    for each in statuses:
        if each["state"] in ENDED:
            continue
        folder = RunFolder(run).worker(each["worker"])
        descriptions.append(
            f"worker {each['worker']}: {each['state']} at step {each.get('step')}; last line of "
            f"its trace: {last_line(folder.trace)}; of its log: "
            f"{last_line(folder.log)}"
        )
    return descriptions
