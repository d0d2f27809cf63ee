"""A sweep as one call, `decent.run_sweep`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from decent.config.objects import with_names
from decent.errors import ConfigError, RuntimeFault
from decent.inputs import toml
from decent.observe.report.figure import DEFAULT_FILES, draw_figure, write_figure
from decent.observe.report.groups import RunGroup, is_sweep, read_sweep, write_csv
from decent.observe.report.table import format_table, table_rows
from decent.sweep.differences import describe_differences
from decent.sweep.file import plan_sweep
from decent.sweep.tuning import SweepRun

if TYPE_CHECKING:
    from decent.observe.report.figure import Figure


@dataclass(init=False, repr=False)
class SweepResult:
    """A sweep that has ended. `print` shows its table, and a notebook its figure.

    `SweepResult(folder)` opens an earlier sweep. It raises InputError unless `folder` has an ended
    sweep, and RuntimeFault if all runs have diverged.
    """

    folder: Path
    metric: str
    lines: list[RunGroup]
    """one for each `case` and `method`, with its `graph`, its tuned `values` and its `runs`. A run
    has `curves` and `final` values, by the name of their measure"""

    def __init__(self, folder: str | Path) -> None:
        self.folder = Path(folder)
        if not is_sweep(self.folder):
            remedy = "give such a folder, or open a single run with decent.Result"
            raise ConfigError(f"{folder} is not the folder of a sweep", remedy=remedy)
        self.lines, self.metric = read_sweep(self.folder)
        if not any(line.runs for line in self.lines):
            raise RuntimeFault("every run of the sweep has diverged. Try smaller learning rates")

    def __repr__(self) -> str:
        return format_table(self.lines, self.metric)

    @property
    def table(self) -> list[dict[str, Any]]:
        """A row of means over the seeds for each line, as `pandas.DataFrame` takes them."""
        return table_rows(self.lines, self.metric)

    def plot(self, *, x: str | Sequence[str] = (), y: str | Sequence[str] = ()) -> Figure:
        """Return a figure of the curves `y` against `x`: "steps", "seconds" or "bytes".

        By default, that is the sweep's metric against all three.
        """
        xs = [x] if isinstance(x, str) else x
        ys = [y] if isinstance(y, str) else y
        return draw_figure(self.lines, xs, ys, self.metric)

    @property
    def differences(self) -> list[str]:
        """For each method, the other settings that not all lines have."""
        return describe_differences(self.lines)

    @property
    def csv(self) -> Path:
        return self.folder / "curves.csv"

    @property
    def figures(self) -> list[Path]:
        return [self.folder / name for name in DEFAULT_FILES]

    def write(self) -> None:
        """Write the CSV file and the figures."""
        write_csv(self.lines, self.csv)
        write_figure(self.lines, self.figures, [], [], self.metric)

    def _repr_svg_(self) -> str | None:
        file = self.figures[0]
        return file.read_text(encoding="utf-8") if file.is_file() else None


def run_sweep(
    file: str | Path | None = None,
    out: str | Path | None = None,
    *,
    jobs: int | None = None,
    on_progress: Callable[[str], None] = lambda text: None,
    **keys: Any,
) -> SweepResult:
    """Tune and compare methods in simulations, as `decent sweep` does, and return the result.

    `keys` are those of a sweep's `file`, and replace them: `base`, `arguments`, `seeds`, `graphs`,
    `settings`, `tune`, `methods` and `cases`. Tasks, schedules, graphs and the like may be objects.
    `out` is the folder, by default runs/FILE or runs/sweep, whose finished runs are reused. `jobs`
    runs are made at a time, and `on_progress` gets a line after each.

    Notices are issued as InputWarning. Raises InputError for unusable input, before any run.
    """
    path = Path(file or "sweep")
    tables = (toml.read(path) if file else {}) | with_names(keys)
    folder = Path(out or Path("runs", path.stem))
    SweepRun(plan_sweep(tables, path.resolve().parent), folder, jobs, on_progress).run()
    result = SweepResult(folder)
    result.write()
    return result
