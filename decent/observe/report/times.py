"""Plots of what a run did over time, from its traces: exchanges, waiting and faults.

A function returns None if the runs have no data for its plot.
"""

from collections.abc import Sequence
from statistics import fmean
from textwrap import fill
from typing import Any

import numpy as np

from decent.files.run_folder import RunFolder
from decent.observe import style
from decent.observe.report.measures import NAME_WIDTH, Plot, Runs
from decent.observe.report.runs import ReportedRun
from decent.observe.traces import RESTARTED

MOST_BARS = 64
"""the most workers with a bar of their own"""
LARGEST_GRAPH = 128
"""the most workers of a graph that is drawn"""
MOST_LABELS = 12
"""the most labels on an axis"""
MOST_NAMED = 32
"""In a larger graph, not every worker has a label."""
INTERVALS = 25
MARKERS = "Xo^sDvPdp*h<>"
ACTIVITIES = {
    "starting": style.GREY,
    "computing": style.BLUE,
    "waiting": style.VERMILION,
    "merging": style.ORANGE,
}
"""what workers do → its colour"""
DIED = "died"
LABELS = {
    "training died": DIED,
    RESTARTED: "restarted",
    "peer absent": "",
    "peer left": "peer has left",
    "peer silent": "peer does not answer",
    "peer dead": "peer declared dead",
    "heard again": "peer answers again",
    "peer restarted": "peer is back",
    "merging without": "merged without a peer",
    "merge": "",
    "mean": "",
}
"""events in a trace → their labels. Those with an empty label are in every run, and not shown."""


def plot_traffic(runs: Runs) -> Plot | None:
    """Plot the workers' communication graph, with thicker edges for more exchanges."""
    run = runs[0]
    edges = run.exchange_counts
    n = len(run.workers) or max(run.timelines, default=0) + 1
    if len(runs) > 1 or not edges or n > LARGEST_GRAPH:
        return None
    (i, j), most = edges.most_common(1)[0]
    angles = 2 * np.pi * np.arange(n) / n
    positions = np.column_stack([np.sin(angles), np.cos(angles)])
    among = [] if run.summary is None else run.summary["merged_among"]
    merged = set(among or range(n))

    def draw(axes: Any) -> None:
        for edge, count in edges.items():
            width = 0.4 + 5.6 * count / most
            axes.plot(*positions[[*edge]].T, color=style.SKY, linewidth=width)
        for me, position in enumerate(positions):
            colour = style.BLUE if me in merged else style.VERMILION
            axes.plot(*position, "o", color=colour, markersize=14 if n <= MOST_NAMED else 4)
            name = run.worker_name(me)
            if name and me % (1 + n // MOST_NAMED) == 0:
                _draw_worker_name(axes, name, position, inside=len(name) < 3 and n <= MOST_NAMED)
        axes.set(aspect="equal", xlim=(-1.6, 1.6), ylim=(-1.2, 1.2))
        axes.set_axis_off()

    caption = f"Thickest line: {run.worker_name(i)}–{run.worker_name(j)}, {most:,} exchanges"
    sent = sum(each["bytes"]["sent"] or 0 for each in run.workers)
    if sent:
        caption += f", about {most * sent / edges.total() / 1e6:.3g} MB"
    caption += "."
    if len(merged) < n:
        caption += " Workers in orange were not merged."
    return Plot("Exchanges between workers", caption + _truncated_traces_note(runs), draw, 3.6)


def _draw_worker_name(axes: Any, name: str, position: np.ndarray[Any, Any], inside: bool) -> None:
    if inside:
        axes.text(*position, name, ha="center", va="center", color="white", fontsize=8)
        return
    side = "left" if position[0] > 0.01 else "right"
    axes.text(*(1.12 * position), name, ha=side, va="center", color=style.BLACK, fontsize=8)


def plot_time_use(runs: Runs, clock: str) -> Plot | None:
    """Plot how workers spent their time: a bar per worker, or one per run with this `clock`."""
    if len(runs) == 1:
        run = runs[0]
        shown = [*run.timelines][:: 1 + len(run.timelines) // (MOST_BARS + 1)]
        rows = {run.worker_name(me): _seconds_by_activity(run, [me]) for me in shown}
    else:
        traced = [run for run in runs if run.timelines and run.clock == clock]
        rows = {run.name: _seconds_by_activity(run, [*run.timelines]) for run in traced}
    if not rows:
        return None

    def draw(axes: Any) -> None:
        left = np.zeros(len(rows))
        height = 0.8 if len(rows) <= MOST_LABELS else 1.0
        for activity, colour in ACTIVITIES.items():
            widths = np.array([row[activity] for row in rows.values()])
            if widths.any():
                axes.barh(range(len(rows)), widths, height, left, label=activity, color=colour)
            left += widths
        ticks = range(0, len(rows), 1 + len(rows) // MOST_LABELS)
        axes.set_yticks(ticks, [fill([*rows][k], NAME_WIDTH) for k in ticks])
        axes.invert_yaxis()
        axes.set(xlabel=f"{clock} seconds", ylabel="worker" if len(runs) == 1 else "")
        style.legend_above(axes)

    caption = "A step includes any wait for its exchanges."
    if any(row["waiting"] for row in rows.values()):
        caption = f"Waiting: for the worker's own communicator process. {caption}"
    height = 1.6 + (0.22 if len(runs) == 1 else 0.45) * min(len(rows), MOST_LABELS)
    return Plot("How workers spent their time", caption, draw, height)


def _seconds_by_activity(run: ReportedRun, ids: Sequence[int]) -> dict[str, float]:
    """Return the mean seconds that these workers spent starting, computing, waiting and merging."""
    members = run.workers
    times_s = []
    for me in ids:
        timeline = run.timelines[me]
        waiting = 0.0
        if members:
            waiting = ((members[me]["wait_ms"] or {}).get("total") or 0.0) / 1e3
        training = max(0.0, timeline.trained_s - timeline.began_s)
        times_s.append(
            {
                "starting": timeline.began_s,
                "computing": max(0.0, training - waiting),
                "waiting": waiting,
                "merging": timeline.ended_s - max(timeline.trained_s, timeline.began_s),
            }
        )
    return {activity: fmean(each[activity] for each in times_s) for activity in ACTIVITIES}


def plot_exchanges(runs: Runs, clock: str) -> Plot | None:
    """Plot the exchanges per second of all workers together, for the runs with this `clock`."""
    ends: dict[str, list[float]] = {}  # run → when its exchanges were completed
    spans: dict[str, tuple[float, float]] = {}
    for run in runs:
        timelines = run.timelines.values()
        found = [each.end_s for timeline in timelines for each in timeline.exchanges]
        if len(found) > 1 and run.clock == clock:
            began_s = min(timeline.began_s for timeline in timelines)
            ended_s = max(timeline.ended_s for timeline in timelines)
            ends[run.name] = found
            spans[run.name] = (max(began_s, run.read_s), ended_s)
    if not ends:
        return None
    order = [run.name for run in runs]

    def draw(axes: Any) -> None:
        for name, found in ends.items():
            intervals = min(INTERVALS, 2 + len(found) // 4)
            counts, edges = np.histogram(found, intervals, spans[name])
            colour = style.colour_of(order.index(name))
            axes.stairs(counts / np.diff(edges), edges, label=name, color=colour, linewidth=1.6)
        axes.set(xlabel=f"{clock} seconds", ylabel="exchanges per second")
        if len(runs) > 1:
            style.legend_above(axes)

    caption = f"Completed exchanges of all workers together.{_truncated_traces_note(runs)}"
    return Plot("Exchanges over time", caption, draw, 2.4)


def _truncated_traces_note(runs: Runs) -> str:
    read_s = max(run.read_s for run in runs)
    if not read_s:
        return ""
    return f" The traces are long, so exchanges are counted from {read_s:.0f} s on."


def plot_events(runs: Runs) -> Plot | None:
    """Return the plot of faults, restarts and other events of one run."""
    run = runs[0]
    found = _rare_events(run)
    if len(runs) > 1 or not found:
        return None

    def draw(axes: Any) -> None:
        for me, timeline in run.timelines.items():
            span = [timeline.began_s, timeline.ended_s]
            axes.plot(span, [me, me], color=style.GREY, linewidth=1)
        for k, (label, moments) in enumerate(found.items()):
            times, ids = np.array([*moments]).T
            if k:  # shifted, so that events at the same time are all visible
                ids += 0.4 * (k / len(found) - 0.5)
            colour = style.colour_of(k + 1)
            axes.plot(times, ids, MARKERS[k % len(MARKERS)], color=colour, label=label[:40])
        axes.invert_yaxis()
        axes.yaxis.get_major_locator().set_params(integer=True, min_n_ticks=1)
        axes.set(xlabel=f"{run.clock} seconds", ylabel="worker")
        style.legend_above(axes)

    caption = "Each line is a worker, from its first step to its last event."
    rows = min(len(run.timelines), MOST_LABELS) + (len(found) + 1) // 2
    return Plot("Events", caption, draw, 1.3 + 0.25 * rows)


def _rare_events(run: ReportedRun) -> dict[str, set[tuple[float, int]]]:
    """Return the (time, worker) pairs of unusual events, such as crashes, by their label."""
    found: dict[str, set[tuple[float, int]]] = {}
    deaths = [] if run.summary is None else run.summary["faults"] + run.summary["restarts"]
    for death in deaths:
        if death["worker"] is not None and death["at_s"] is not None:
            found.setdefault(DIED, set()).add((round(death["at_s"], 1), death["worker"]))
    has_died = {death["worker"] for death in deaths}
    for me, timeline in run.timelines.items():
        for s, what in timeline.events:
            label = LABELS.get(what, what)
            if what == RESTARTED and me not in has_died and RunFolder(run.folder).relays.exists():
                label = "joined"
            listed = label == DIED and run.summary  # the summary has all deaths
            if label and not listed:
                found.setdefault(label, set()).add((round(s, 1), me))
    return found
