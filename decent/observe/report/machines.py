"""The part of a report about the machines of a run: a table, and plots of when each took part."""

from typing import Any

from decent.observe import machines, style
from decent.observe.report import markup
from decent.observe.report.measures import Plot, Runs
from decent.observe.report.runs import ReportedRun

ENDS = {"left": "o", "stopped": "s", "lost": "X", "failed": "v", "removed": "P"}
"""the markers of the ways in which a machine goes before the end"""


def machines_section(run: ReportedRun) -> str:
    """Return the HTML table of a run's machines; empty for a single-machine run."""
    if not run.machines:
        return ""
    return markup.html_table(machines.machines_table(run.machines))


def plot_members(run: ReportedRun) -> Plot | None:
    """Return the plot of the number of workers, if that has changed."""
    account = run.summary.get("account") if run.summary else None
    if account is None or len(account["members"]) < 2:
        return None
    _, steps, counts = zip(*account["members"], strict=True)
    last = max(steps[-1], *(each["steps"] or 0 for each in run.workers))

    def draw(axes: Any) -> None:
        axes.step([*steps, last], [*counts, counts[-1]], where="post", color=style.colour_of(0))
        axes.set_ylim(0, 1.15 * max(counts))
        axes.locator_params(axis="y", integer=True)
        axes.set(xlabel="the run's step", ylabel="workers")

    return Plot("Workers in the run", "A lost worker counts until it is given up.", draw, 2.2)


def plot_visits(runs: Runs) -> Plot | None:
    """Return the plot of the steps during which each machine of one run took part."""
    shown = runs[0].machines
    if len(runs) > 1 or not any(each.visits for each in shown):
        return None

    def draw(axes: Any) -> None:
        ends: dict[str, list[tuple[int, int]]] = {}
        for row, machine in enumerate(shown):
            for visit in machine.visits:
                axes.barh(
                    row, visit.last - visit.first, 0.5, visit.first, color=style.colour_of(row)
                )
                end = machine.state if visit is machine.visits[-1] else visit.end
                if end in ENDS:
                    ends.setdefault(end, []).append((visit.last, row))
        for how, points in ends.items():
            axes.plot(*zip(*points, strict=True), ENDS[how], color=style.BLACK, label=how, ms=7)
        axes.set_yticks(range(len(shown)), [each.name for each in shown])
        axes.invert_yaxis()
        axes.set_xlabel("the run's step")
        style.legend_above(axes)

    caption = "Each bar is a time in which a machine trained."
    return Plot("Who took part when", caption, draw, 1.4 + 0.3 * len(shown))


def plot_losses(runs: Runs) -> Plot | None:
    """Return the plot of the training loss of each machine of one run."""
    shown = runs[0].machines
    if len(runs) > 1 or sum(len(each.losses) > 1 for each in shown) < 2:
        return None

    def draw(axes: Any) -> None:
        for row, machine in enumerate(shown):
            lines = [
                [point for point in machine.losses if visit.first <= point[0] <= visit.last]
                for visit in machine.visits
            ]
            for number, points in enumerate(filter(None, lines)):
                label = "" if number else f"\N{ZERO WIDTH SPACE}{machine.name}"  # may begin with _
                axes.plot(*zip(*points, strict=True), color=style.colour_of(row), label=label)
        axes.set(xlabel="the run's step", ylabel="loss")
        style.legend_above(axes)

    caption = "Means of ten batches. A machine whose loss stays apart may have other data."
    return Plot("Training loss of each machine", caption, draw)
