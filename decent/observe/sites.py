"""Compare the models of a run in tables: the workers' own, the merged one, and the baselines.

A site is a worker with its own data. Its metrics are known at the start, after training alone, and
after the merge.
"""

from __future__ import annotations

from typing import NamedTuple

from rich.table import Table

from decent.files.records import Figures, HeldOut, Summary
from decent.observe.console import make_console
from decent.observe.formatting import format_count, format_metric, make_table
from decent.observe.summary import known_workers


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


def metrics_table(summary: Summary) -> Table:
    """Return a table of the metrics of the workers' models, the merged model and the baselines."""
    among = summary["merged_among"]
    compare = summary["compare"] or {}
    merged = "merged model"
    if among:
        counted = len(among) - len(summary["left_out"])
        took_part = {*among, *(each["id"] for each in known_workers(summary))}
        merged += f" ({counted} of {format_count(len(took_part), 'worker')})"
    alone = compare.get("alone", {})
    isolated = compare.get("isolated", {})
    all_reduce = compare.get("all-reduce", {})
    synchronous = "synchronous all-reduce"
    if all_reduce.get("rate"):
        synchronous += f" (best of 3 learning rates: × {all_reduce['rate']:.3g})"
    rows = [
        ("workers' own models, mean", summary["local_mean"], ""),
        (merged, summary["merged"], "bold green"),
        ("one machine alone, as many steps on all data", alone.get("merged"), "dim"),
        ("merged, without exchanges before", isolated.get("merged"), "dim"),
        (synchronous, all_reduce.get("merged"), "dim"),
    ]
    known = [(label, metrics, style) for label, metrics, style in rows if metrics]
    names = list(dict.fromkeys(name for _, metrics, _ in known for name in metrics))
    table = make_table("", *names)
    table.box = None
    table.show_header = bool(names)
    for label, metrics, style in known:
        table.add_row(
            label, *(format_metric(name, metrics.get(name)) for name in names), style=style
        )
    return table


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
            style = "bold green" if each["model"] == "merged" else ""
            cells = [format_metric("loss", loss) for loss in losses]
            table.add_row(labels.get(each["model"], each["model"]), *cells, style=style)
        numbers = [sum(counts.values()), *(counts[me] for me in columns)]
        table.add_row("predictions", *(f"{number:,}" for number in numbers), style="dim")
        if make_console(width=1000).measure(table).maximum <= width:
            break
    return table


def sites_table(summary: Summary) -> Table:
    """Return a table of each worker's metrics: at the start, trained alone, and after the merge."""
    table = make_table("measured by", "", "at its start", "alone", "together")
    table.columns[1].justify = "left"
    table.columns[-1].style = "bold green"
    for worker, name, *values in site_metrics(summary):
        table.add_row(f"worker {worker}", name, *(format_metric(name, each) for each in values))
    return table


def site_metrics(summary: Summary) -> list[SiteMetric]:
    """Return each worker's metrics at the start, after training alone, and after the merge.

    The list is empty if it would only repeat another table.
    """
    alone = (summary["compare"] or {}).get("sites", {})
    if summary["script"] is None:
        return _held_out_losses(summary, alone)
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


def _held_out_losses(summary: Summary, alone: dict[str, Figures]) -> list[SiteMetric]:
    """Return each worker's held-out loss at the start, after training alone, and after merging."""
    held_out = summary.get("held_out")
    if not held_out:
        return []
    losses = {each["model"]: each["of_workers"] for each in held_out["models"]}
    names = {str(each["id"]): each["name"] for each in summary["workers"]}
    return [
        SiteMetric(names[me], "loss", losses["initial"][me], own["loss"], losses["merged"][me])
        for me, own in alone.items()
        if me in held_out["predictions"]
    ]
