"""Plots of what a run has measured: loss, accuracy and distances over the steps, and the results.

A plot of one run compares its workers; a plot of several runs compares the runs. A function returns
None if the runs have no data for its plot.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from textwrap import fill
from typing import Any, NamedTuple

import numpy as np

from decent.observe import style
from decent.observe.curves import MetricCurve
from decent.observe.report.runs import DISTANCE, ReportedRun

Array = np.ndarray[Any, Any]
Runs = Sequence[ReportedRun]
POINTS = 80
"""the most points of a curve; each is the mean of what was measured around it"""
SINGLE = 5
"""the most curves that are drawn one by one; of more, the median is drawn"""
NAME_WIDTH = 20
"""the characters in each line of a run's name on an axis"""
LOGARITHMIC = 10.0
"""the ratio of the largest to the smallest value above which an axis is logarithmic"""


@dataclass
class Plot:
    """A plot with its title and caption; `draw` draws it on the axes that it is given."""

    title: str
    caption: str
    draw: Callable[[Any], None]
    height: float = 3.0


class OverSteps(NamedTuple):
    """The specification of a plot of metrics against training steps.

    It shows the first of `measures` that a run has. With `together`, a plot of one run shows all.
    """

    title: str
    axis: str
    caption: str
    measures: tuple[str, ...]
    together: bool = False


LOSS = OverSteps("Training loss", "loss", "Loss on training batches.", ("loss", "local_loss"))
OVER_STEPS = (
    OverSteps(
        "Accuracy during training",
        "accuracy (%)",
        "Merged: the accuracy of a merge at that point. Local: that of the workers' own models.",
        ("merged_accuracy", "local_accuracy", "accuracy"),
        together=True,
    ),
    OverSteps(
        "Distance to the optimum",
        "mean ‖xᵢ − x*‖²",
        "Squared distance of the workers' models to the optimum.",
        ("distance", "ideal_simulation"),
        together=True,
    ),
    OverSteps(
        "Distance between the models",
        "mean ‖xᵢ − x̄‖²",
        "Consensus distance: the squared distance of a worker's model to the mean of all models.",
        ("consensus",),
    ),
    OverSteps(
        "Distance between neighbours",
        "‖xᵢ − xⱼ‖",
        "Distance between two models just before they exchange. Training increases it, exchanges "
        "reduce it.",
        (DISTANCE,),
    ),
)


# over the steps


def logged_metrics(runs: Runs) -> list[OverSteps]:
    """Return a plot for each further metric of the merged model that a script has logged."""
    curves = (each for run in runs for each in run.curves if each.worker is not None)
    names = dict.fromkeys(each.measure.partition("merged_")[2] for each in curves)
    caption = "What the script has logged after its tests of the merged model."
    return [
        OverSteps(f"Merged model: {name}", name, caption, (f"merged_{name}",))
        for name in names
        if name not in ("", "accuracy")
    ]


def plot_over_steps(runs: Runs, plot: OverSteps) -> Plot | None:
    """Plot a metric against the workers' training steps."""
    several = len(runs) > 1
    groups: dict[str, list[MetricCurve]] = {}  # label → curves of the workers
    for run in runs:
        known = {name: _curves_of_metric(run, name) for name in plot.measures}
        names = [name for name, found in known.items() if found]
        if several or not plot.together:
            names = names[:1]
        for name in names:
            label = run.name if several else name.replace("_", " ")
            groups[label] = known[name]
    if not groups:
        return None

    caption = plot.caption
    merged_loss = None
    if plot is LOSS and not several:
        merged_loss = runs[0].merged_metrics.get("loss")
        if merged_loss is not None:
            caption += " The diamond is the merged model's loss on test data."
    first = next(iter(groups.values()))
    if len(groups) == 1 and not several and 1 < len(first) <= SINGLE:
        groups = {f"worker {runs[0].worker_name(each.worker or 0)}": [each] for each in first}
        caption += " One line for each worker."
    elif any(len(each) > 1 for each in groups.values()):
        caption += " Lines are the median of the workers; the band contains 80 % of them."
    colours = [run.name for run in runs] if several else [*groups]

    def draw(axes: Any) -> None:
        for label, curves in groups.items():
            _draw_curves(axes, curves, label, colours.index(label))
        if merged_loss is not None:
            end = axes.dataLim.x1
            axes.plot(end, merged_loss, "D", color=style.BLACK, label="merged model")
        values = np.concatenate([each.get_ydata() for each in axes.lines])
        axes.set(xlabel="local steps", ylabel=plot.axis)
        scale_y_axis(axes, plot.measures[0], values)
        if several or len(axes.lines) > 1:
            style.legend_above(axes)

    return Plot(plot.title, caption, draw, 3.0 + 0.1 * len(groups))


def is_percentage(measure: str, values: Array) -> bool:
    """Return whether these values are accuracies between 0 and 1, which are shown in percent."""
    return "accuracy" in measure and bool(np.all(values <= 1))


def scale_y_axis(axes: Any, measure: str, values: Array) -> None:
    """Choose the y axis for `values`: logarithmic if they span decades, but never for accuracy."""
    if is_percentage(measure, values):
        axes.yaxis.set_major_formatter(lambda value, position: f"{100 * value:.4g}")
    positive = values[values > 0]
    if "accuracy" in measure or len(positive) <= len(values) / 2 or values.min() < 0:
        return
    low, high = np.quantile(positive, (0.02, 1.0))
    if high / low > LOGARITHMIC:
        if positive.min() < low / 1e4:  # a few values that are zero up to rounding
            axes.set_ylim(low / 2, high * 2)
        style.make_logarithmic(axes, "y")


def _curves_of_metric(run: ReportedRun, measure: str) -> list[MetricCurve]:
    found = [each for each in run.curves if each.measure == measure and len(each.steps) > 1]
    of_all = [each for each in found if each.worker is None]
    of_workers = [each for each in found if each.worker is not None]
    if measure.startswith("merged_") and len({len(each.steps) for each in of_workers}) == 1:
        ticks = max(each.steps for each in of_workers)  # sites test together, at unequal steps
        of_workers = [replace(each, steps=ticks) for each in of_workers]
    return [each.without_common_start() for each in of_workers or of_all]


def _draw_curves(axes: Any, curves: Sequence[MetricCurve], label: str, number: int) -> None:
    """Draw one curve, or the median of several with a band from the 10th to the 90th percentile.

    `number` selects the colour; lines are dashed when all colours are used up.
    """
    steps, values = _resample_curves(curves)
    round_, colour = divmod(number, len(style.CYCLE))
    look = {"color": style.CYCLE[colour], "linestyle": "--" if round_ else "-"}
    low, median, high = np.nanquantile(values, (0.1, 0.5, 0.9), axis=0)
    if label.startswith("_"):  # matplotlib would leave it out of the legend
        label = f"\N{ZERO WIDTH SPACE}{label}"
    axes.plot(steps, median, label=label, linewidth=1.4, **look)
    if len(curves) > 1:
        axes.fill_between(steps, low, high, color=look["color"], alpha=0.2, linewidth=0)


def _resample_curves(curves: Sequence[MetricCurve]) -> tuple[Array, Array]:
    """Resample the curves on a common grid of at most `POINTS` steps; return steps and values.

    The values [curve, step] are means of what was measured around the step, and NaN if nothing was.
    """
    steps = np.unique(np.concatenate([each.steps for each in curves]))
    if len(steps) > POINTS:
        steps = np.linspace(steps[0], steps[-1], POINTS)
    values = np.full((len(curves), len(steps)), np.nan)
    for row, each in zip(values, curves, strict=True):
        nearest = np.searchsorted((steps[1:] + steps[:-1]) / 2, each.steps)
        count = np.bincount(nearest, minlength=len(steps))
        known = count > 0
        row[known] = np.bincount(nearest, each.values, len(steps))[known] / count[known]
    known = ~np.isnan(values).all(axis=0)
    return steps[known], values[:, known]


# at the end


def _own_values(run: ReportedRun, name: str) -> list[float]:
    """Return a metric of the workers' own models after their last step."""
    workers = (each for each in run.workers if name not in each.get("measured_at", {}))
    return [value for each in workers if (value := each["metrics"].get(name)) is not None]


def plot_results(runs: Runs) -> Plot | None:
    """Plot the accuracy (or else the loss) of the merged model and of each worker's own model."""
    merged = [run for run in runs if run.merged_metrics]
    names = [name for run in merged for name in run.merged_metrics]
    name = next((each for each in names if "accuracy" in each), next(iter(names), ""))
    rows = [run for run in merged if run.merged_metrics.get(name) is not None]
    own = [_own_values(run, name) for run in rows]
    has_own = any(own)
    if len(rows) < 2 and not has_own:
        return None

    def draw(axes: Any) -> None:
        for row, (run, values) in enumerate(zip(rows, own, strict=True)):
            label = "a worker's own model" if has_own and not row else ""
            axes.plot(values, [row] * len(values), "o", color=style.BLUE, alpha=0.5, label=label)
            label = "" if row else "merged model"
            value = run.merged_metrics[name]
            axes.plot(value, row, "D", color=style.BLACK, markersize=8, label=label)
        names = [fill(run.name, NAME_WIDTH) if len(runs) > 1 else "" for run in rows]
        axes.set_yticks(range(len(rows)), names)
        axes.set_ylim(len(rows) - 0.5, -0.5)
        axes.tick_params("y", length=0)
        label = name.replace("_", " ")
        if is_percentage(name, axes.dataLim.intervalx):
            axes.xaxis.set_major_formatter(lambda value, position: f"{100 * value:.4g}")
            label += " (%)"
        axes.set_xlabel(label)
        style.legend_above(axes)

    caption = "The workers' own models before the merge, and the merged model."
    return Plot("Effect of the merge", caption, draw, 1.5 + 0.45 * len(rows))
