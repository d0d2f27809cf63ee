"""Compares each worker's own held-out metrics: at the start, trained alone, and after the merge."""

from __future__ import annotations

from typing import NamedTuple

from decent.files.records import Figures, Summary


class SiteMetric(NamedTuple):
    """One worker's value of a metric: at the start, after training alone, and after the merge."""

    worker: str
    name: str
    initial: float | None
    alone: float | None
    together: float | None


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
