"""Read the curves of a run: what it measured over time, from `metrics.jsonl` of each worker, and
from `curve.jsonl` of the whole run. Also write them as a CSV table, with a row per point:

    run,worker,step,measure,value,bytes,virtual_seconds,real_seconds
    runs/digits,,10,loss,0.95,38440,1.02,

`step` counts local steps; in `curve.jsonl`, the expected ones. `worker` is empty if the
measure is one of all workers. The prefix `merged_` marks measures of the merged model, `local_`
those of a worker's own model; measures without a prefix are of a training step.
"""

import csv
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

from decent.files import journal
from decent.files.run_folder import RunFolder
from decent.files.writing import replacing_atomically
from decent.observe.traces import check_run_folder

FORMULA = re.compile(r"""(^|[;\t\n])(?=[\s"]*[=+\-@])""")
"""the place before a formula; in many countries, spreadsheets also split a line at semicolons"""
NUMBER = re.compile(r"[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?")


class CurveCosts(NamedTuple):
    """The costs of a run up to a point of its curve; None if that was not recorded."""

    bytes: float | None = None
    """sent by a worker, on average"""
    virtual_seconds: float | None = None
    real_seconds: float | None = None


COLUMNS = ("run", "worker", "step", "measure", "value", *CurveCosts._fields)


@dataclass
class MetricCurve:
    """The values of one metric over the steps, for one worker or (`worker` None) for all."""

    worker: int | None
    measure: str
    steps: list[float] = field(default_factory=list)
    values: list[float] = field(default_factory=list)
    costs: list[CurveCosts] = field(default_factory=list)

    def without_common_start(self) -> MetricCurve:
        """Return the curve for a plot. Workers that start from one model have a consensus distance
        of 0 up to rounding, which would stretch a logarithmic axis: that point is left out."""
        values = self.values
        if self.measure != "consensus" or len(values) < 3 or values[0] >= values[1] / 100:
            return self
        return MetricCurve(self.worker, self.measure, self.steps[1:], values[1:], self.costs[1:])


def read_curves(run: Path) -> list[MetricCurve]:
    """Return all curves in a run folder. Raises DamagedFile for a file that cannot be read."""
    found: dict[tuple[int | None, str], MetricCurve] = {}
    for worker, step, measures in _read_metric_logs(run):
        costs = CurveCosts()
        if worker is None:
            costs = CurveCosts(*(measures.pop(name, None) for name in CurveCosts._fields))
        for name, value in measures.items():
            if isinstance(value, int | float):  # null is a value that was not finite
                curve = found.setdefault((worker, name), MetricCurve(worker, name))
                curve.steps.append(step)
                curve.values.append(value)
                curve.costs.append(costs)
    return [*found.values()]


def _read_metric_logs(run: Path) -> Iterator[tuple[int | None, float, dict[str, Any]]]:
    files = RunFolder(run)
    for point in journal.read(files.curve, "curve", dict[str, Any]):
        yield None, point.pop("time", 0.0), point
    for worker in files.existing_workers():
        for point in journal.read(worker.metrics, "metrics", dict[str, Any]):
            step = point.pop("step", None)
            is_merged = point.pop("merged", None)
            prefix = "" if is_merged is None else "merged_" if is_merged else "local_"
            if isinstance(step, int | float):  # a line about missing lines has no step
                yield worker.me, step, {f"{prefix}{name}": value for name, value in point.items()}


def write_csv(runs: Sequence[Path], file: Path) -> None:
    """Write the curves of these runs as a CSV table.

    Raises ConfigError if a folder has no run, and DamagedFile for a file that cannot be read.
    """
    for run in runs:
        check_run_folder(run)
    rows = (
        (str(run), curve.worker, step, curve.measure, value, *costs)
        for run in runs
        for curve in read_curves(run)
        for step, value, costs in zip(curve.steps, curve.values, curve.costs, strict=True)
    )
    write_table(file, COLUMNS, rows)


def write_table(file: Path, columns: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
    """Write a CSV file. None is an empty cell, and no text becomes a formula in a spreadsheet."""
    with (
        replacing_atomically(file) as temporary,
        temporary.open("w", encoding="utf-8", newline="") as text,
    ):
        table = csv.writer(text, lineterminator="\n")
        table.writerows(map(_without_formula, row) for row in chain([columns], rows))


def _without_formula(cell: Any) -> Any:
    """Put ' wherever a spreadsheet would find the start of a formula. Numbers stay numbers."""
    if not isinstance(cell, str) or NUMBER.fullmatch(cell):
        return cell
    return FORMULA.sub(r"\1'", cell.replace("\r", "\n"))  # csv may not put quotes around \r
