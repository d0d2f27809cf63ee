"""Read groups of runs that differ only in their seed: those of a sweep, or ordinary run folders."""

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from statistics import fmean
from typing import Any

import msgspec
import numpy as np

from decent.config import overrides
from decent.errors import ConfigError
from decent.files.run_folder import RunFolder
from decent.files.writing import read_stored
from decent.inputs import toml
from decent.observe.curves import CurveCosts, MetricCurve, read_curves, write_table
from decent.observe.report.runs import duration_s
from decent.observe.summary import read_summary
from decent.observe.traces import check_run_folder

SWEEP_FILE = "sweep.json"
LONGEST_NAME = 60
"""the most characters of the settings that name a group"""


class Selection(msgspec.Struct):
    """The choice of a sweep for one method in one case. Folders are relative to the sweep's."""

    case: str
    method: str
    values: dict[str, Any] = {}
    """the chosen point of the grid"""
    tuning: list[dict[str, Any]] = []
    """the `values`, `folder` and `score` of each point; a diverged run has no score"""
    runs: dict[str, str] = {}
    """reported seed → its folder"""
    diverged: list[int] = []
    """the other reported seeds"""


class SweepRecord(msgspec.Struct):
    """The content of sweep.json. It has no selections until the sweep has ended."""

    metric: str = ""
    selections: list[Selection] = []


class MeasuredRun:
    """The curves of a run as a whole, and its results after the final merge."""

    def __init__(self, folder: Path) -> None:
        check_run_folder(folder)
        self.folder = folder
        file = RunFolder(folder).summary
        self.summary = read_summary(file) if file.exists() else None
        found = read_curves(folder)
        self.curves = {each.measure: each for each in found if each.worker is None}
        for name in {each.measure for each in found} - self.curves.keys():
            curves = [each for each in found if each.measure == name]
            steps = self._steps_of_sites
            self.curves[name] = _mean_of_sites(curves, steps) if steps else _mean_of_workers(curves)

    @cached_property
    def _steps_of_sites(self) -> dict[int | None, int]:
        """The steps of each merged worker, if they have private data."""
        file = RunFolder(self.folder).config
        if self.summary is None or not file.exists():
            return {}
        if toml.read(file).get("work", {}).get("data") != "private":
            return {}
        merged = [e for e in self.summary["workers"] if e["id"] in self.summary["merged_among"]]
        return {each["id"]: each["steps"] for each in merged if each["steps"]}

    @property
    def usual_metrics(self) -> list[str]:
        """The curves that say best how good the run is. All that a script has logged is one."""
        is_script = self.summary is not None and self.summary["script"]
        logged = [f"merged_{name}" for name in self.merged] if is_script else []
        names = "merged_accuracy", "merged_loss", *logged, "distance", "loss"
        return [name for name in names if name in self.curves]

    def steps_of(self, curve: MetricCurve) -> list[float]:
        """Return how many steps a worker had made on average, at each point of `curve`."""
        made = self.curves.get("gradients")
        if made is None or not any(made.values):
            return curve.steps
        by_time = dict(zip(made.steps, made.values, strict=True))
        return [by_time.get(step, step) for step in curve.steps]

    @property
    def last_step(self) -> float:
        """The steps of a worker at the end, on average."""
        return max((self.steps_of(each)[-1] for each in self.curves.values()), default=0.0)

    @property
    def total(self) -> CurveCosts:
        """The costs of the whole run, with its final merge."""
        if self.summary is None:
            return CurveCosts()
        sent = [each["bytes"]["sent"] for each in self.summary["workers"]]
        known = [each.costs[-1].bytes for each in self.curves.values()]
        if any(sent):
            known.append(fmean(each for each in sent if each is not None))
        most = max((each for each in known if each is not None), default=None)
        seconds = duration_s(self.summary, "virtual"), duration_s(self.summary, "real")
        return CurveCosts(most, *seconds)

    @property
    def merged(self) -> dict[str, Any]:
        """The metrics of the model after the final merge."""
        return {} if self.summary is None else dict(self.summary["merged"])

    @property
    def final(self) -> dict[str, float]:
        """The last value of each measure, if it is finite; `merged_…` are after the final merge."""
        found: dict[str, Any] = {name: each.values[-1] for name, each in self.curves.items()}
        if self.summary is not None:
            found |= {f"local_{name}": each for name, each in self.summary["local_mean"].items()}
            found |= {f"merged_{name}": each for name, each in self.merged.items()}
        return {name: v for name, v in found.items() if v is not None and math.isfinite(v)}


def _mean_of_workers(curves: Sequence[MetricCurve]) -> MetricCurve:
    """Return the mean at each step of the workers that have measured there."""
    by_step: dict[float, list[float]] = {}
    for curve in curves:
        for step, value in zip(curve.steps, curve.values, strict=True):
            by_step.setdefault(step, []).append(value)
    steps = sorted(by_step)
    means = [fmean(by_step[step]) for step in steps]
    return MetricCurve(None, curves[0].measure, steps, means, [CurveCosts()] * len(steps))


def _mean_of_sites(curves: Sequence[MetricCurve], steps: Mapping[int | None, int]) -> MetricCurve:
    """Return the mean of sites at equal shares of their `steps`, by which they also count.

    Its steps are those of the site that has the most.
    """
    merged = [each for each in curves if each.worker in steps]
    if not merged:
        return _mean_of_workers(curves)
    first = max(merged, key=lambda each: steps[each.worker])
    shares = np.divide(first.steps, steps[first.worker])
    values = [np.interp(shares * steps[each.worker], each.steps, each.values) for each in merged]
    means = np.average(values, axis=0, weights=[steps[each.worker] for each in merged])
    return MetricCurve(None, first.measure, first.steps, means.tolist(), first.costs)


@dataclass
class RunGroup:
    """The runs of one method in one case."""

    case: str
    method: str
    runs: list[MeasuredRun]
    values: dict[str, Any] = field(default_factory=dict)
    """the tuned settings"""
    diverged: Sequence[int] = ()
    """the seeds that are not among `runs`"""

    @property
    def graph(self) -> str:
        """The name of the graph that the runs have used; empty for one worker."""
        summary = self.runs[0].summary if self.runs else None
        return summary["topology"]["name"] if summary and summary["topology"]["n"] > 1 else ""


def is_sweep(folder: Path) -> bool:
    """Return whether `decent sweep` has written this folder."""
    return (folder / SWEEP_FILE).is_file()


def read_sweep(folder: Path) -> tuple[list[RunGroup], str]:
    """Return the reported runs of a sweep, and its metric. Raises ConfigError before its end."""
    record = read_stored(folder / SWEEP_FILE, "sweep", SweepRecord)
    if not record.selections:
        message = f"the sweep in {folder} has not ended"
        raise ConfigError(message, remedy="to continue it, repeat its command decent sweep")
    groups = []
    for each in record.selections:
        runs = [MeasuredRun(folder / name) for name in each.runs.values()]
        groups.append(RunGroup(each.case, each.method, runs, each.values, each.diverged))
    return groups, record.metric


def group_by_seed(folders: Sequence[Path]) -> list[RunGroup]:
    """Return ordinary runs in groups whose configurations differ only in `seed`.

    A group is named after its folders, such as "ring" for ring-1 and ring-2. If that is ambiguous,
    groups are named after the settings in which they differ.
    """
    found: dict[frozenset[str], list[MeasuredRun]] = {}
    for run in map(MeasuredRun, folders):
        tables = toml.read(RunFolder(run.folder).config)
        overrides.remove_keys(tables, ["seed", "format", "defaulted"])
        found.setdefault(frozenset(overrides.format_overrides(tables)), []).append(run)
    names = [_common_name(runs) for runs in found.values()]
    if not all(names) or len({*names}) < len(names):
        common = frozenset.intersection(*found)
        names = [", ".join(sorted(each - common)).replace('"', "") for each in found]
    groups = [RunGroup("", name, runs) for name, runs in zip(names, found.values(), strict=True)]
    for group in groups:
        if not 0 < len(group.method) <= LONGEST_NAME:
            group.method = str(group.runs[0].folder)
    return groups


def _common_name(runs: Sequence[MeasuredRun]) -> str:
    """Return the name of these runs' folders without the seed, or "" if they have none."""
    names = {run.folder.resolve().name for run in runs}
    if len(names) > 1:
        names = {re.sub(r"([-_. ]?seed|[-_.]s)?[-_.= ]?\d+$", "", name) for name in names}
    return names.pop() if len(names) == 1 else ""


def write_csv(groups: Sequence[RunGroup], file: Path) -> None:
    """Write the curves of a sweep as a tidy table. `final_…` are measured after the merge."""
    tuned = [*dict.fromkeys(key for group in groups for key in group.values)]
    costs = ("step", "bytes", "virtual_seconds")
    tuned_columns = [f"tuned {key}" if key == "method" else key for key in tuned]
    columns = ("case", "method", "seed", *tuned_columns, *costs, "measure", "value")

    def rows(group: RunGroup, run: MeasuredRun) -> Iterator[tuple[Any, ...]]:
        assert run.summary is not None
        first = (group.case, group.method, run.summary["seed"], *map(group.values.get, tuned))
        for name, curve in sorted(run.curves.items()):
            points = zip(run.steps_of(curve), curve.costs, curve.values, strict=True)
            for step, spent, value in points:
                yield *first, step, spent.bytes, spent.virtual_seconds, name, value
        for name, value in run.merged.items():
            total = run.total
            yield *first, run.last_step, total.bytes, total.virtual_seconds, f"final_{name}", value

    runs = [(group, run) for group in groups for run in group.runs if run.summary]
    write_table(file, columns, (row for group, run in runs for row in rows(group, run)))
