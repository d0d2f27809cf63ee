"""Merge the statistics of batch norm in different ways, after the same training."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import merges
import msgspec

from decent import config as configs
from decent.dev.reproduce import Progress, style
from decent.simulation.ideal.run import IdealRun

Figures = dict[str, Any]
POLICIES = "recalibrate", "average", "local"


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    schedules = settings["schedules"]
    seeds = settings["seeds"]
    merged: dict[str, dict[str, list[float]]] = {
        name: {p: [] for p in POLICIES} for name in schedules
    }
    local: dict[str, list[float]] = {name: [] for name in schedules}
    for k, (name, seed) in enumerate((name, seed) for name in schedules for seed in range(seeds)):
        progress(f"{name}, seed {seed}", k / (len(schedules) * seeds))
        given = settings["common"] | {"schedule.name": name, "seed": seed}
        run = IdealRun(configs.load(None, merges.as_overrides(given)))
        run.run(lambda statuses: None)
        found = [result["metrics"]["accuracy"] for result in run.results()]
        local[name].append(100 * sum(found) / len(found))
        for policy in POLICIES:
            table = msgspec.structs.replace(run.config.merge, norm_statistics=policy)
            run.config = msgspec.structs.replace(run.config, merge=table)
            merged[name][policy].append(100 * run.merge()[0]["accuracy"])
    means = {name: {p: sum(v) / len(v) for p, v in each.items()} for name, each in merged.items()}
    return {"merged": means, "table": [
        {"workers": name, "local models, %": merges.format_estimate(local[name])}
        | {f"{policy}, %": merges.format_estimate(merged[name][policy]) for policy in POLICIES}
        for name in schedules
    ]}  # fmt: skip


def plot(figures: Figures, folder: Path) -> None:
    figure, axes = style.panels(1, width=6.4)
    for name, policies in figures["merged"].items():
        style.line(axes, [*policies], [*policies.values()], name)
    style.finish(axes, x="statistics of batch norm", y="merged model, %")
    style.save(figure, folder / "policies.svg")
