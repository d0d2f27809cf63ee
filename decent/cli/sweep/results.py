"""Print the table of a sweep that has ended, and write its default figure and its CSV file."""

from collections.abc import Sequence
from pathlib import Path
from statistics import fmean, stdev

import click
from rich.table import Table

from decent.observe.console import make_console
from decent.observe.formatting import ABSENT, format_metric, make_table
from decent.observe.report.groups import RunGroup
from decent.sweep.call import SweepResult


def write_results(folder: Path) -> None:
    """Show the results of the sweep in `folder`. Raises RuntimeFault if all runs have diverged."""
    result = SweepResult.read(folder)
    make_console(width=1000).print(results_table(result.lines, result.metric))  # no cell is cut off
    click.echo("\nmean ± standard deviation over the seeds; seconds and MB include the final merge")
    if differences := result.differences:
        click.echo("\n  ".join(["\nThe lines also differ in these settings:", *differences]) + "\n")
    result.write()
    click.echo(f"curves: {result.csv}")
    click.echo(f"figure: {', '.join(map(str, result.figures))}")


def results_table(groups: Sequence[RunGroup], metric: str) -> Table:
    """Return a table with a row for each method and case."""
    tuned = [*dict.fromkeys(key for group in groups for key in group.values)]
    is_real = any(run.total.real_seconds for group in groups for run in group.runs)
    clock = "real s" if is_real else "virtual s"
    headings = ("method", *tuned, metric, clock, "MB per worker", "seeds", "graph")
    table = make_table(*headings, gap=1)
    case = ""
    for group in groups:
        if group.case != case:
            case = group.case
            table.add_section()
            table.add_row(case, style="bold")
        seeds = str(len(group.runs))
        if group.diverged:
            seeds += f" (diverged: seed {', '.join(map(str, group.diverged))})"
        table.add_row(
            f"  {group.method}" if case else group.method,
            *(str(group.values.get(key, ABSENT)) for key in tuned),
            _mean_and_deviation(metric, [run.final[metric] for run in group.runs]),
            _mean([run.total.real_seconds or run.total.virtual_seconds for run in group.runs], 1),
            _mean([run.total.bytes for run in group.runs], 1e6),
            seeds,
            group.graph or ABSENT,
        )
    return table


def _mean_and_deviation(metric: str, values: Sequence[float]) -> str:
    if not values:
        return ABSENT
    mean = format_metric(metric, fmean(values))
    if len(values) == 1:
        return mean
    if mean.endswith(" %"):
        return f"{mean.removesuffix(' %')} ± {100 * stdev(values):.1f} %"
    return f"{mean} ± {stdev(values):.2g}"


def _mean(values: Sequence[float | None], unit: float) -> str:
    known = [value for value in values if value is not None]
    if not known:
        return ABSENT
    mean = fmean(known) / unit
    return format(mean, ",.0f" if mean >= 100 else ".3g")
