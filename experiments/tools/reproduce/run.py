"""Run an experiment: measure, draw the plots, and compare the figures with those expected.

Files are written only when everything has been computed, and each one completely, so an interrupted
run changes nothing. A full run that writes to the experiment's own folder also updates the table in
its README.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from decent import __version__
from decent.files.outputs import check_folder
from decent.files.writing import write_atomic, write_stored
from decent.observe import style
from decent.observe.summary import without_non_finite
from experiments.tools.reproduce.experiment import CheckResult, Experiment, check_figures
from experiments.tools.reproduce.provenance import describe_commit, digest_experiment
from experiments.tools.reproduce.table import format_cell, replace_table

Figures = dict[str, Any]
Progress = Callable[[str, float], None]
"""takes what is being done, and which share of the experiment is done, from 0 to 1"""


@dataclass(frozen=True)
class ExperimentResult:
    """The result of an experiment; `folder` is where it was written."""

    experiment: Experiment
    fast: bool
    folder: Path
    figures: Figures
    checks: list[CheckResult]
    wall_s: float

    @property
    def ok(self) -> bool:
        return all(each.ok for each in self.checks)


def reproduce(
    experiment: Experiment,
    *,
    fast: bool = False,
    out: Path | None = None,
    progress: Progress = lambda action, share: None,
) -> ExperimentResult:
    """Run an experiment with its full or `fast` settings, and write figures.json and the plots.

    They are written to the folder `out`. By default this is the experiment's own folder results/,
    and for a fast run a folder in runs/.
    """
    from decent.model.devices import torch_threads  # late: listing experiments needs no torch

    settings = experiment.settings(fast)
    checks = experiment.checks()
    measure = experiment.function("measure")
    plot = experiment.function("plot")
    updates_readme = out is None and not fast
    if updates_readme:
        page = experiment.readme.read_text()
        replace_table(page, [], experiment.readme, marker=experiment.marker)  # fail now, not later
        folder = experiment.results
    else:
        name = f"reproduce-{experiment.name}-fast" if fast else f"reproduce-{experiment.name}"
        folder = out or Path("runs") / name
    check_folder(folder, replace=True)
    code = {"commit": describe_commit(), "digest": digest_experiment(experiment.folder)}
    start_s = time.perf_counter()
    with torch_threads(1):  # otherwise the last digits depend on the number of cores
        figures = without_non_finite(measure(settings, progress))  # as JSON has them
    wall_s = time.perf_counter() - start_s
    for name, data in _draw_plots(plot, figures).items():
        write_atomic(folder / name, data)
    left_out = experiment.describe().plot_only if updates_readme else ()
    result = {
        "experiment": experiment.name,
        "decent": __version__,
        "code": code,
        "fast": fast,
        "settings": settings,
        "wall_s": round(wall_s, 1),
        "figures": {name: value for name, value in figures.items() if name not in left_out},
    }
    write_stored(folder / "figures.json", result)
    if updates_readme:
        write_atomic(experiment.readme, readme_with(experiment, result).encode())
    results = check_figures(checks, figures, fast)
    return ExperimentResult(experiment, fast, folder, figures, results, wall_s)


def readme_with(experiment: Experiment, stored: dict[str, Any]) -> str:
    """Return the README with the table of a figures.json, its commit, and the aims it misses."""
    figures = stored["figures"]
    caption = [f"Measured at commit {stored['code']['commit']}."]
    for each in check_figures(experiment.checks(), figures, fast=False):
        if not each.ok:
            value = format_cell(each.value)
            caption.append(f"**Missed:** {each.says}: {value}, expected {each.expected}.")
    page = experiment.readme.read_text()
    rows = figures.get("table", [])
    return replace_table(page, rows, experiment.readme, "\n\n".join(caption), experiment.marker)


def _draw_plots(plot: Callable[[Figures, Path], None], figures: Figures) -> dict[str, bytes]:
    """Return the files that `plot` writes, by name."""
    with TemporaryDirectory() as folder, style.use_plot_style():
        plot(figures, Path(folder))
        return {path.name: path.read_bytes() for path in sorted(Path(folder).iterdir())}
