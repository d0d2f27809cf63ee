"""Lines, bars and labelled axes for the plots of experiments."""

from collections.abc import Sequence
from typing import Any

from decent.observe.style import BLUE, GREY, MARKERS, VERMILION, format_power_of_ten


def line(axes: Any, x: Sequence[float], y: Sequence[float], label: str, **options: Any) -> None:
    """Draw a line in the next colour, with markers if it has few points."""
    if len(x) <= 12:
        options = {"marker": MARKERS[len(axes.lines) % len(MARKERS)], **options}
    axes.plot(x, y, label=label, **options)


def bars(axes: Any, rows: Sequence[dict[str, Any]], names: str, key: str, marked: str) -> None:
    """Draw a bar chart of the column `key` of `rows`: means, with error bars.

    The column `names` labels the bars; the one named `marked` has another colour.
    """
    own = [row for row in rows if row[key] is not None][::-1]
    values = [[row[key][part] for row in own] for part in ("mean", "spread")]
    colours = [VERMILION if row[names] == marked else BLUE for row in own]
    axes.barh([row[names] for row in own], values[0], xerr=values[1], color=colours)
    finish(axes, x=key, y="", legend=False)


def guide(axes: Any, x: Sequence[float], y: Sequence[float], label: str = "") -> None:
    """Draw a dashed line for what theory predicts."""
    axes.plot(x, y, color=GREY, linestyle="--", linewidth=1.3, label=label or None, zorder=3)


def finish(
    axes: Any,
    *,
    x: str,
    y: str,
    title: str = "",
    log: str = "",
    ticks: Sequence[float] = (),
    legend: bool = True,
) -> None:
    """Label the axes, and add the legend.

    `log` names the logarithmic axes: "", "x", "y" or "xy". `ticks` are the positions of the marks
    on the x axis, if not the usual ones.
    """
    from matplotlib.ticker import NullFormatter

    axes.set_xlabel(x)
    axes.set_ylabel(y)
    axes.set_title(title, loc="left")
    for name in log:
        axes.set(**{f"{name}scale": "log"})
        getattr(axes, f"{name}axis").set_major_formatter(format_power_of_ten)
        getattr(axes, f"{name}axis").set_minor_formatter(NullFormatter())
    if len(ticks):
        axes.set_xticks(ticks, [f"{tick:,}" for tick in ticks])
        axes.set_xticks([], minor=True)
    axes.grid(visible=True, which="major")
    if legend and axes.get_legend_handles_labels()[1]:
        axes.legend()
