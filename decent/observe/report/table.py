"""The table of a sweep, with a row for each method and case: as numbers, and as text."""

from collections.abc import Sequence
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

from decent.observe.console import make_console
from decent.observe.formatting import ABSENT, format_metric, make_table
from decent.observe.report.groups import RunGroup

WIDTH = 1000
"""of the console, so that no cell is cut off"""


def table_rows(groups: Sequence[RunGroup], metric: str) -> list[dict[str, Any]]:
    """Return the means over the seeds of each group. What is unknown is None."""
    tuned = dict.fromkeys(key for group in groups for key in group.values)
    rows = []
    for group in groups:
        values = [run.final[metric] for run in group.runs]
        totals = [run.total for run in group.runs]
        chosen = tuned | group.values
        rows.append(
            {
                "case": group.case,
                "method": group.method,
                **{f"tuned {k}" if k == "method" else k: v for k, v in chosen.items()},
                metric: _mean(values),
                f"{metric}_std": stdev(values) if len(values) > 1 else None,
                "seconds": _mean([each.real_seconds or each.virtual_seconds for each in totals]),
                "bytes": _mean([each.bytes for each in totals]),
                "seeds": len(group.runs),
                "diverged": len(group.diverged),
                "graph": group.graph,
            }
        )
    return rows


def format_table(groups: Sequence[RunGroup], metric: str) -> str:
    """Return the rows of `table_rows` as text, with a section for each case."""
    tuned = [*dict.fromkeys(key for group in groups for key in group.values)]
    is_real = any(run.total.real_seconds for group in groups for run in group.runs)
    clock = "real s" if is_real else "virtual s"
    headings = ("method", *tuned, metric, clock, "MB per worker", "seeds", "graph")
    table = make_table(*headings, gap=1)
    case = ""
    for group, row in zip(groups, table_rows(groups, metric), strict=True):
        if group.case != case:
            case = group.case
            table.add_section()
            table.add_row(case)
        seeds = str(len(group.runs))
        if group.diverged:
            seeds += f" (diverged: seed {', '.join(map(str, group.diverged))})"
        table.add_row(
            f"  {group.method}" if case else group.method,
            *(format_setting(group.values.get(key, ABSENT)) for key in tuned),
            _mean_and_deviation(metric, row[metric], row[f"{metric}_std"]),
            _in_units(row["seconds"], 1),
            _in_units(row["bytes"], 1e6),
            seeds,
            group.graph or ABSENT,
        )
    lines = make_console(width=WIDTH).render_lines(table, pad=False)
    return "\n".join("".join(part.text for part in line).rstrip() for line in lines)


def format_setting(value: Any) -> str:
    """Return the value of a setting, without the folder if it is a file."""
    return Path(value).name if isinstance(value, str) and Path(value).is_absolute() else str(value)


def _mean(values: Sequence[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return fmean(known) if known else None


def _mean_and_deviation(metric: str, mean: float | None, deviation: float | None) -> str:
    if mean is None:
        return ABSENT
    text = format_metric(metric, mean)
    if deviation is None:
        return text
    if text.endswith(" %"):
        return f"{text.removesuffix(' %')} ± {100 * deviation:.1f} %"
    return f"{text} ± {deviation:.2g}"


def _in_units(value: float | None, unit: float) -> str:
    if value is None:
        return ABSENT
    return format(value / unit, ",.0f" if value >= 100 * unit else ".3g")
