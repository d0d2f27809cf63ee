"""Read a run folder for a report. The run may have ended, still go on, or have been aborted."""

import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from decent.files.machines import MembershipRecord, read_machines
from decent.files.records import Figures, Summary, WorkerStatus, WorkerSummary
from decent.files.run_folder import RunFolder
from decent.files.writing import is_locked, read_stored
from decent.inputs import credentials
from decent.observe.curves import MetricCurve, read_curves
from decent.observe.summary import read_summary
from decent.observe.traces import (
    ROUTINE,
    Event,
    TracedExchange,
    check_run_folder,
    find_exchanges,
    read_events,
)
from decent.runtime.shared.endpoints import LEFT_EARLY, NOT_STARTED, REMOVED, SLOW_START
from decent.worker.peers.departure import LEFT

READ = 32 << 20
"""the most bytes of traces that are read, for all workers together: the end of each"""
DISTANCE = "distance between peers"
"""the measure of how far two models were from each other before an exchange"""
POINTS = 20
"""the most points of its curve"""


@dataclass
class Timeline:
    """A worker's exchanges and events over time, from its trace, in seconds of the run.

    A long trace is read only from `read_s` on.
    """

    began_s: float = 0.0
    read_s: float = 0.0
    trained_s: float = 0.0
    ended_s: float = 0.0
    exchanges: list[TracedExchange] = field(default_factory=list)
    """the exchanges that this worker has started and completed"""
    events: list[tuple[float, str]] = field(default_factory=list)


@dataclass
class ReportedRun:
    """The data read from a run folder for the report. `summary` is None until the run has ended."""

    folder: Path
    name: str
    is_running: bool
    configuration: str
    summary: Summary | None
    status: list[WorkerStatus]
    curves: list[MetricCurve]
    timelines: dict[int, Timeline]
    machines: list[MembershipRecord] = field(default_factory=list)
    """empty unless there are several"""

    def worker_name(self, me: int) -> str:
        """Return the name of a worker."""
        return self.workers[me]["name"] if me < len(self.workers) else str(me)

    @property
    def workers(self) -> list[WorkerSummary]:
        """The summary of each worker; empty until the run has ended."""
        return [] if self.summary is None else self.summary["workers"]

    @property
    def merged_metrics(self) -> Figures:
        """The metrics of the merged model; empty if there is none yet."""
        return {} if self.summary is None else self.summary["merged"]

    @property
    def clock(self) -> str:
        """The kind of its seconds: "virtual" in a simulation, otherwise "real"."""
        if self.summary is not None:
            return clock_of(self.summary)
        is_virtual = any(costs.virtual_seconds for each in self.curves for costs in each.costs)
        return "virtual" if is_virtual else "real"

    @property
    def read_s(self) -> float:
        """The time from which every worker's trace was loaded; 0 if no trace was truncated."""
        timelines = self.timelines.values()
        return max((each.read_s for each in timelines if each.read_s > each.began_s), default=0.0)

    @property
    def exchange_counts(self) -> Counter[tuple[int, int]]:
        """The number of exchanges between each pair of workers, counted from the loaded traces."""
        edges = Counter[tuple[int, int]]()
        for me, timeline in self.timelines.items():
            for exchange in timeline.exchanges:
                edges[min(me, exchange.peer), max(me, exchange.peer)] += 1
        return edges


def clock_of(summary: Summary) -> str:
    """Return the kind of a run's seconds: "virtual" in a simulation, otherwise "real"."""
    return "virtual" if summary.get("virtual_s") or summary.get("ideal") else "real"


def duration_s(summary: Summary, clock: str) -> float | None:
    """Return the "virtual" or "real" seconds of a run, or None if it has none of this kind.

    The time that a simulation took to compute is neither.
    """
    if clock != clock_of(summary):
        return None
    return summary.get("virtual_s") if clock == "virtual" else summary["wall_s"]


def read_run(folder: Path, name: str = "") -> ReportedRun:
    """Read the run in a folder. `name` is what the report calls it, by default the folder's name.

    Raises ConfigError if the folder has no run, and DamagedFile for a file that cannot be read.
    """
    check_run_folder(folder)
    files = RunFolder(folder)
    ids = [worker.me for worker in files.existing_workers()]
    timelines = {me: _read_timeline(folder, me, READ // len(ids)) for me in ids}
    known = {me: timeline for me, timeline in timelines.items() if timeline.ended_s}
    for me, timeline in known.items():  # count each exchange of gossip at one of its ends
        counted = {peer for peer in known if peer < me}
        found = timeline.exchanges
        timeline.exchanges = [e for e in found if not (e.is_mutual and e.peer in counted)]
    status: list[WorkerStatus] = []
    if files.status.exists():
        status = read_stored(files.status, "status", dict[str, list[Any]])["workers"]
    machines = read_machines(folder)
    for machine in machines:  # earlier releases have stored secrets
        machine.arguments = [*credentials.hide_in_arguments(machine.arguments)]
    configuration = files.config.read_text(errors="replace")
    summary = read_summary(files.summary) if files.summary.exists() else None
    curves = read_curves(folder) + _distance_curve(known.values())
    if ideal := summary and (summary["compare"] or {}).get("ideal"):
        curves.append(MetricCurve(None, "ideal_simulation", ideal["steps"], ideal["distance"]))
    return ReportedRun(
        folder=folder,
        name=name or folder.resolve().name,
        is_running=is_locked(folder),
        configuration=credentials.hide_secrets(configuration),
        summary=summary,
        status=status,
        curves=curves,
        timelines=known,
        machines=machines if len(machines) > 1 else [],
    )


def _distance_curve(timelines: Iterable[Timeline]) -> list[MetricCurve]:
    """Return a smoothed curve of the distance between the models of two exchanging workers."""
    all_exchanges = [exchange for timeline in timelines for exchange in timeline.exchanges]
    found = sorted((e.t, math.sqrt(e.squared)) for e in all_exchanges if e.squared is not None)
    if not found:
        return []
    points = [np.mean(each, axis=0) for each in np.array_split(found, min(len(found), POINTS))]
    steps, values = np.transpose(points).tolist()
    return [MetricCurve(None, DISTANCE, steps, values)]


def _read_timeline(folder: Path, me: int, most: int) -> Timeline:
    """Read the last `most` bytes of a worker's trace."""
    trace = [*read_events(folder, me, most)]
    if not trace:
        return Timeline()
    return Timeline(
        began_s=next(read_events(folder, me)).s,
        read_s=trace[0].s,
        trained_s=max((each.s for each in trace if each.event == "gradient"), default=0.0),
        ended_s=trace[-1].s,
        exchanges=[each for each in find_exchanges(trace) if not each.unanswered],
        events=[(each.s, _name_event(each)) for each in trace if each.event not in ROUTINE],
    )


def _name_event(event: Event) -> str:
    """Return the label of a trace event. A peer that left or never started is not called dead."""
    if event.what == "peer dead" and event.why in (NOT_STARTED, SLOW_START):
        return "peer absent"
    if event.what == "peer dead" and event.why in (LEFT, LEFT_EARLY, REMOVED):
        return "peer left"
    return event.what or event.event
