"""Compare the models of a run in tables: the workers' own, the merged one, and the baselines.

A site is a worker with its own data. Its metrics are known at the start, after training alone, and
after the merge.
"""

from math import isclose
from statistics import fmean
from typing import NamedTuple

from rich.table import Table

from decent.files.records import Figures, HeldOut, Summary, WorkerSummary
from decent.observe.console import make_console
from decent.observe.formatting import format_count, format_metric, format_workers, make_table
from decent.observe.summary import known_workers

MOST_SITES = 32
"""If a task has more workers, only their mean is shown."""


class SiteMetric(NamedTuple):
    """One worker's value of a metric: at the start, after training alone, and after the merge."""

    worker: str
    name: str
    initial: float | None
    alone: float | None
    together: float | None


def has_metrics(summary: Summary) -> bool:
    """Return whether a run's results should include the table of metrics.

    Next to a table of held-out losses, it is needed only for a comparison with all-reduce.
    """
    has_other_methods = "all-reduce" in (summary["compare"] or {})
    if summary.get("held_out"):
        return has_other_methods
    return bool(summary["local_mean"] or summary["merged"] or has_other_methods)


def metrics_table(summary: Summary, width: int = 1000) -> Table:
    """Return a table of the metrics of the workers' models, the merged model and the baselines."""
    among = summary["merged_among"]
    compare = summary["compare"] or {}
    merged = "merged model"
    if among:
        counted = len(among) - len(summary["left_out"])
        took_part = {*among, *(each["id"] for each in known_workers(summary))}
        merged += f" ({counted} of {format_count(len(took_part), 'worker')})"
    if measured := summary.get("measured_by"):
        names = [each["name"] for each in summary["workers"] if each["id"] in measured]
        merged += ", mean of all sites" if measured == among else f", at {format_workers(names)}"
    alone = compare.get("alone", {})
    isolated = compare.get("isolated", {})
    ideal = compare.get("ideal", {})
    all_reduce = compare.get("all-reduce", {})
    synchronous = "synchronous all-reduce"
    if all_reduce.get("rate"):
        synchronous += f" (best of 3 learning rates: × {all_reduce['rate']:.3g})"
    each_alone = isolated.get("local_mean") if "sites" in compare else None
    rows = [
        ("each worker alone on its own data, mean", each_alone, ""),
        *((label, metrics, "") for label, metrics in _own_model_rows(summary).items()),
        (merged, summary["merged"], "bold"),
        ("one machine alone, as many steps on all data", alone.get("merged"), "dim"),
        ("merged, without exchanges before", isolated.get("merged"), "dim"),
        ("ideal simulation, mean of the workers", ideal.get("local_mean"), "dim"),
        (synchronous, all_reduce.get("merged"), "dim"),
    ]
    known = [(label, metrics, style) for label, metrics, style in rows if metrics]
    names = list(dict.fromkeys(name for _, metrics, _ in known for name in metrics))
    table = make_table("", *names)
    table.box = None
    table.show_header = bool(names)
    for label, metrics, style in known:
        cells = [format_metric(name, metrics.get(name)) for name in names]
        table.add_row(label, *cells, style=style)
    if len(names) > len(known) and make_console(width=10**6).measure(table).maximum > width:
        table = make_table("", *(label for label, *_ in known))
        for column in table.columns[1:]:
            column.no_wrap = False
        for name in names:
            table.add_row(name, *(format_metric(name, each.get(name)) for _, each, _ in known))
    is_example = summary["task"] == "digits" and summary["method"] == "network"
    if is_example and len(among) > 1 and not compare:
        table.caption = "--compare adds each worker trained alone"
        table.caption_justify = "left"
    return table


def _own_model_rows(summary: Summary) -> dict[str, Figures]:
    """Return the mean metrics of the workers' own models, by a label that says whose, and when."""
    if summary["script"] is None:  # a task tests all models at the end, on the same data
        return {"workers' own models, mean": summary["local_mean"]}
    rows: dict[str, dict[str, float | None]] = {}
    for name in summary["local_mean"]:
        measured = [each for each in summary["workers"] if name in each["metrics"]]
        workers = [each for each in measured if _is_comparable(summary, each, name)]
        if not workers:
            continue
        label = "workers' own models, mean"
        steps = {each.get("measured_at", {}).get(name, "last") for each in workers}
        if len(workers) < len(measured):
            label = f"{format_workers([each['name'] for each in workers])} before the merge"
        elif len(steps) > 1 or None in steps:
            label = "as last logged by the workers, mean"
        elif steps != {"last"}:
            label = f"workers' own models at step {steps.pop()}, mean"
        values = [value for each in workers if (value := each["metrics"][name]) is not None]
        rows.setdefault(label, {})[name] = fmean(values) if len(values) == len(workers) else None
    return {**rows}


def _is_comparable(summary: Summary, worker: WorkerSummary, name: str) -> bool:
    """Return whether a worker's own value of a metric may be shown next to the merged model's.

    It has to be of the last step, and of the same data. Only the same value for the merged model
    shows that a worker has the same data.
    """
    merged = summary["merged"].get(name)
    if merged is None:
        return True
    own = worker.get("merged", {}).get(name)
    has_same_data = own is not None and isclose(own, merged, rel_tol=1e-3)
    return has_same_data and name not in worker.get("measured_at", {})


def held_out_table(summary: Summary, held_out: HeldOut, width: int = 1000) -> Table:
    """Return a table of each model's held-out loss: overall, and per worker if `width` allows."""
    names = {str(each["id"]): each["name"] for each in summary["workers"]}
    workers = [*held_out["predictions"]]
    labels = {"initial": "before training", "merged": "merged model"}
    labels |= {f"worker {me}": f"worker {name} before the merge" for me, name in names.items()}
    counts = held_out["predictions"]
    for columns in (workers, []):
        headings = [f"worker {names.get(me, me)}" for me in columns]
        table = make_table(f"held-out data, {held_out['unit']}", "all", *headings)
        for each in held_out["models"]:
            losses = [each["loss"], *(each["of_workers"][me] for me in columns)]
            style = "bold" if each["model"] == "merged" else ""
            cells = [format_metric("loss", loss) for loss in losses]
            table.add_row(labels.get(each["model"], each["model"]), *cells, style=style)
        numbers = [sum(counts.values()), *(counts[me] for me in columns)]
        table.add_row("predictions", *(f"{number:,}" for number in numbers), style="dim")
        if make_console(width=1000).measure(table).maximum <= width:
            break
    return table


def sites_table(summary: Summary) -> Table:
    """Return a table of each worker's metrics: at the start, trained alone, and after the merge."""
    rows = site_metrics(summary)
    columns = {
        "at its start": [each.initial for each in rows],
        "alone": [each.alone for each in rows],
        "together": [each.together for each in rows],
    }
    known = {heading: values for heading, values in columns.items() if {*values} != {None}}
    has_own_tests = summary["script"] or summary.get("held_out")
    table = make_table("measured by" if has_own_tests else "same test data", "", *known)
    table.columns[1].justify = "left"
    table.columns[-1].style = "bold"
    for row, *values in zip(rows, *known.values(), strict=True):
        cells = [format_metric(row.name, each) for each in values]
        table.add_row(f"worker {row.worker}", row.name, *cells)
    return table


def site_metrics(summary: Summary) -> list[SiteMetric]:
    """Return each worker's metrics at the start, after training alone, and after the merge.

    The list is empty if it would only repeat another table.
    """
    alone = (summary["compare"] or {}).get("sites", {})
    if summary["script"] is None:
        return _metrics_of_task(summary, alone)
    found = [
        SiteMetric(
            each["name"],
            name,
            each.get("initial", {}).get(name),
            alone.get(str(each["id"]), {}).get(name),
            value,
        )
        for each in summary["workers"]
        for name, value in each.get("merged", {}).items()
    ]
    has_initial = any(each.initial is not None for each in found)
    differ = any(each.together != summary["merged"].get(each.name) for each in found)
    return found if alone or has_initial or differ else []


def _metrics_of_task(summary: Summary, alone: dict[str, Figures]) -> list[SiteMetric]:
    """Return each worker's held-out loss, or else the task's first metric on its test data."""
    names = {str(each["id"]): each["name"] for each in summary["workers"]}
    held_out = summary.get("held_out")
    if not held_out:
        if not summary["merged"] or len(alone) > MOST_SITES:
            return []
        name, merged = next(iter(summary["merged"].items()))
        return [SiteMetric(names[me], name, None, alone[me].get(name), merged) for me in alone]
    losses = {each["model"]: each["of_workers"] for each in held_out["models"]}
    return [
        SiteMetric(names[me], "loss", losses["initial"][me], own["loss"], losses["merged"][me])
        for me, own in alone.items()
        if me in held_out["predictions"]
    ]
