"""Draw the figure for a paper: a line for each method, with a band over its seeds.

Seeds are averaged at the same fraction of their training, in both coordinates. So a line ends at
the mean time and the mean bytes of its runs, however much their lengths differ.
"""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from functools import partial
from io import BytesIO
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from decent.errors import ConfigError, did_you_mean
from decent.files.writing import replacing_atomically
from decent.observe import style
from decent.observe.curves import CurveCosts
from decent.observe.report.groups import MeasuredRun, RunGroup
from decent.observe.report.measures import Array, is_percentage, scale_y_axis

if TYPE_CHECKING:
    from matplotlib.figure import Figure as Figure

DEFAULT_FILES = ("figure.svg", "figure.pdf")
COLUMN, PAGE = 3.3, 6.75
"""the widths in inches of a column and of the text, in a paper with two columns"""
LOGARITHMIC_BYTES = 10.0
"""the ratio between the methods' bytes above which their axis is logarithmic"""
LEGEND_SPACING = {"handlelength": 3.0, "handletextpad": 0.5, "columnspacing": 1.2}
UNNAMED_GRAPHS = "custom", "matrix"
"""what a graph of the user's is called if it has no name"""
X_LABELS = {
    "steps": "steps per worker",
    "virtual_seconds": "virtual seconds",
    "real_seconds": "real seconds",
    "bytes": "MB sent per worker",
}
Y_LABELS = {
    "loss": "training loss",
    "consensus": "consensus distance",
    "distance": "distance to the optimum",
}


def write_figure(
    groups: Sequence[RunGroup],
    files: Sequence[Path],
    xs: Sequence[str],
    ys: Sequence[str],
    metric: str,
) -> None:
    """Write the figure of `draw_figure` to each of the `files`."""
    figure = draw_figure(groups, xs, ys, metric)
    with style.use_plot_style(style.PAPER):
        for file in files:
            with replacing_atomically(file) as temporary:
                style.save(figure, temporary, file.suffix.lower())


def draw_figure(
    groups: Sequence[RunGroup], xs: Sequence[str], ys: Sequence[str], metric: str = ""
) -> Figure:
    """Draw the measures `ys` against `xs` ("steps", "seconds", "bytes") for each case.

    Without `xs`, the figure has all that every run has recorded; without `ys`, it shows the
    `metric` of a sweep, or else a usual one. Raises ConfigError if a run has not recorded what is
    asked for.
    """
    runs = [run for group in groups for run in group.runs]
    if not runs:
        raise ConfigError("there is nothing to draw, because every run has diverged")
    ys = _choose_measures(runs, ys, (metric, *runs[0].usual_metrics))
    xs = _choose_axes(runs, xs, ys)
    cases = [*dict.fromkeys(group.case for group in groups)]
    methods = [*dict.fromkeys(group.method for group in groups)]
    if len(xs) == 1 and 1 < len(cases) <= 4:
        grid = [[(case, xs[0], y) for case in cases] for y in ys]
    elif len(xs) == 1 and len(ys) <= 3:
        grid = [[(case, xs[0], y) for y in ys] for case in cases]
    else:
        grid = [[(case, x, y) for x in xs] for case, y in product(cases, ys)]
    sent = [each for run in runs if (each := run.total.bytes)]
    columns = len(grid[0])
    width = COLUMN if columns == 1 else PAGE
    with style.use_plot_style(style.PAPER):
        figure, all_axes = style.panels(columns, len(grid), width / columns, 2.05)
        panels = dict(zip((each for row in grid for each in row), np.ravel(all_axes), strict=True))
        for (case, x, y), axes in panels.items():
            for group in groups:
                if group.case == case and group.runs:
                    _draw_group(axes, group, x, y, _look(methods.index(group.method)))
            axes.set_xlabel(X_LABELS[x])
            axes.locator_params(nbins=7 if columns < 3 else 5, steps=[1, 2, 5, 10])
            if (x, y) == (xs[0], ys[0]):
                axes.set_title(case, loc="left")
            if y != ys[0]:
                axes.sharex(panels[case, x, ys[0]])
        for case, x in product(cases, xs):
            axes = panels[case, x, ys[0]]
            axes.autoscale(axis="x")
            if x == "bytes" and sent and max(sent) > LOGARITHMIC_BYTES * min(sent):
                style.make_logarithmic(axes, "x")
            else:
                axes.set_xlim(left=0)
        for y in ys:
            _share_y_axis([axes for key, axes in panels.items() if key[2] == y], y)
        _add_legend(figure, groups, methods)
        style.fix_layout(figure)  # so that a file does not depend on those before it
    figure._repr_png_ = partial(_as_png, figure)  # for notebooks that have not imported pyplot
    return cast("Figure", figure)


def _as_png(figure: Figure) -> bytes:
    picture = BytesIO()
    with style.use_plot_style(style.PAPER):
        figure.savefig(picture, format="png", dpi=170)
    return picture.getvalue()


def _choose_measures(
    runs: Sequence[MeasuredRun], wanted: Sequence[str], defaults: Sequence[str]
) -> list[str]:
    """Return the measures to draw, which every run has."""
    usual = [name for name in defaults if all(name in run.curves for run in runs)]
    names = [*dict.fromkeys(wanted or usual[:1] or ["loss"])]
    for name, run in product(names, runs):
        if name not in run.curves:
            known = sorted(run.curves)
            remedy = f"choose one of {', '.join(known)}" if known else ""
            message = f"{run.folder} has no curve of {name}"
            raise ConfigError(message, remedy=did_you_mean(name, known, remedy))
    return names


def _choose_axes(
    runs: Sequence[MeasuredRun], wanted: Sequence[str], ys: Sequence[str]
) -> list[str]:
    """Return the keys of `X_LABELS` to draw, which every run has."""
    lacking = {
        x: [run for run in runs if any(np.isnan(_points(run, x, y)[1]).all() for y in ys)]
        for x in X_LABELS
    }
    for name in {*wanted} - {"steps", "seconds", "bytes"}:
        raise ConfigError(f"there is no axis {name!r}", remedy="use steps, seconds or bytes")
    if not wanted:
        return [x for x in X_LABELS if not lacking[x]]
    clocks = [x for x in ("virtual_seconds", "real_seconds") if len(lacking[x]) < len(runs)]
    if "seconds" in wanted and len(clocks) > 1:
        raise ConfigError(
            "virtual seconds of simulations and real seconds cannot share an axis",
            remedy="draw these runs in separate figures, or use --x steps or --x bytes",
        )
    seconds = clocks[0] if clocks else "virtual_seconds"
    chosen = {name: seconds if name == "seconds" else name for name in wanted}
    for name, x in chosen.items():
        if lacking[x]:
            message = f"{lacking[x][0].folder} has not recorded {name} with its curve"
            raise ConfigError(message, remedy="draw it against the steps")
    return [*chosen.values()]


def _position(x: str, step: float, costs: CurveCosts) -> float:
    """Return the position on the axis `x`, or NaN if it is unknown."""
    value = step if x == "steps" else getattr(costs, x)
    if value is None:
        return np.nan
    return value / 1e6 if x == "bytes" else value


def _points(run: MeasuredRun, x: str, y: str) -> Array:
    """Return three rows for a curve: the fraction of the training, the positions and the values."""
    curve = run.curves[y].without_common_start()
    pairs = zip(run.steps_of(curve), curve.costs, strict=True)
    positions = [_position(x, step, costs) for step, costs in pairs]
    return np.array([np.divide(curve.steps, curve.steps[-1] or 1), positions, curve.values])


def _look(number: int) -> dict[str, Any]:
    """Return the colour, the dashes and the marker of the method with this number."""
    colours = (*style.CYCLE, style.GREY)
    return {
        "color": colours[number % len(colours)],
        "dashes": style.DASHES[number % len(style.DASHES)],
        "marker": style.MARKERS[number % len(style.MARKERS)],
        "markeredgecolor": "white",
        "markeredgewidth": 0.5,
        "markersize": 5.5,
    }


def _draw_group(axes: Any, group: RunGroup, x: str, y: str, look: dict[str, Any]) -> None:
    """Draw the mean of a group's runs, their range, and the model after the final merge."""
    curves = [_points(run, x, y) for run in group.runs]
    curves = [each[:, ~np.isnan(each[1])] for each in curves]
    fractions = max((each[0] for each in curves), key=len)
    positions = np.mean([np.interp(fractions, each[0], each[1]) for each in curves], axis=0)
    values = np.array([np.interp(fractions, each[0], each[2]) for each in curves])
    colour = look["color"]
    axes.plot(positions, values.mean(axis=0), **look | {"marker": ""})
    if len(curves) > 1:
        shown = positions > 0 if x == "bytes" else None  # 0 is not on a logarithmic axis
        band = values.min(axis=0), values.max(axis=0)
        axes.fill_between(positions, *band, where=shown, color=colour, alpha=0.17, linewidth=0)
    kind, _, metric = y.partition("_")
    merged: list[Any] = [run.merged.get(metric) for run in group.runs]
    end = fmean(_position(x, run.last_step, run.total) for run in group.runs)
    if kind in ("merged", "local") and None not in merged and np.isfinite([end, *merged]).all():
        link = [positions[-1], end], [values[:, -1].mean(), fmean(merged)]
        axes.plot(*link, color=colour, linewidth=0.5)
        axes.plot(end, fmean(merged), **look, zorder=3, clip_on=False, label="_merged")


def _share_y_axis(panels: Sequence[Any], y: str) -> None:
    """Give the panels of the measure `y` one scale, and label the first of each row."""
    lines = [line.get_ydata() for axes in panels for line in axes.lines]
    values = np.concatenate(lines)
    kind, _, metric = y.partition("_")
    whose = {"merged": "mean model's", "local": "workers'"}
    label = f"{whose[kind]} {metric}" if metric and kind in whose else Y_LABELS.get(y, y)
    if is_percentage(y, values):
        label += " (%)"
    for axes in panels[1:]:
        axes.sharey(panels[0])
    panels[0].autoscale(axis="y")
    scale_y_axis(panels[0], y, values)
    if is_percentage(y, values):
        _leave_out_start(panels)
    rows = [axes.get_subplotspec().rowspan.start for axes in panels]
    for k, axes in enumerate(panels):
        if rows.index(rows[k]) == k:
            axes.set_ylabel(textwrap.fill(label.replace("_", " "), 26))
        else:
            axes.tick_params(labelleft=False)


def _leave_out_start(panels: Sequence[Any]) -> None:
    """Begin the y axis just below the trained models, if the untrained ones are far below them."""
    lines = [line.get_xydata() for axes in panels for line in axes.lines]
    trained = np.concatenate([points[points[:, 0] > 0, 1] for points in lines])
    if len(trained) and np.ptp(trained) > 0:
        bottom = trained.min() - 0.15 * np.ptp(trained)
        if bottom > panels[0].get_ylim()[0]:
            panels[0].set_ylim(bottom, trained.max() + 0.15 * np.ptp(trained))


def _with_graph(method: str, groups: Sequence[RunGroup]) -> str:
    """Return a method's name, and its graph if the lines of a panel have different ones."""
    used = {(each.case, each.graph) for each in groups if each.graph}
    own = dict.fromkeys(each.graph for each in groups if each.method == method and each.graph)
    if own.keys() <= {method, *UNNAMED_GRAPHS} or len(used) == len({case for case, _ in used}):
        return method
    return f"{method} ({', '.join(own).replace('_', ' ')})"


def _add_legend(figure: Any, groups: Sequence[RunGroup], methods: Sequence[str]) -> None:
    """Add one legend above the panels, and a note on bands, markers and diverged runs below."""
    from matplotlib.lines import Line2D

    width, height = figure.get_size_inches()
    has_markers = any(line.get_label() == "_merged" for axes in figure.axes for line in axes.lines)
    plain: dict[str, Any] = {} if has_markers else {"marker": ""}
    handles = [Line2D([], [], **_look(k) | plain) for k in range(len(methods))]
    names = [_with_graph(name, groups) for name in methods]
    labels = [f"\N{ZERO WIDTH SPACE}{name}" for name in names]  # a name may begin with _
    for columns in range(len(methods), 0, -1):
        legend = figure.legend(
            handles, labels, loc="outside upper center", ncols=columns, **LEGEND_SPACING
        )
        if columns == 1 or legend.get_window_extent().width < figure.bbox.width:
            break
        legend.remove()
    notes = []
    counts = sorted({len(group.runs) + len(group.diverged) for group in groups})
    if counts[-1] > 1:
        seeds = f"{counts[0]} to {counts[-1]}" if len(counts) > 1 else counts[0]
        notes.append(f"Lines: mean of {seeds} seeds. Bands: lowest to highest.")
    if has_markers:
        notes.append("Markers: after the final merge.")
    for group in groups:
        if group.diverged:
            name = ", ".join(filter(None, (group.method, group.case)))
            notes.append(f"{name}: {len(group.diverged)} diverged, not shown.")
    characters = int(width * 18)
    if len(" ".join(notes)) <= characters:
        notes = [" ".join(notes)]
    lines = [line for note in notes for line in textwrap.wrap(note, characters)]
    if lines:
        figure.supxlabel("\n".join(lines), fontsize=7, color="#444444")
    legend_height = legend.get_window_extent().height / figure.dpi
    figure.set_size_inches(width, height + legend_height + 0.13 * len(lines))
