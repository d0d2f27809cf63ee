"""A sweep as one call, `decent.run_sweep`."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from decent.config.objects import with_names
from decent.errors import RuntimeFault
from decent.inputs import toml
from decent.observe.report.figure import DEFAULT_FILES, write_figure
from decent.observe.report.groups import RunGroup, read_sweep, write_csv
from decent.sweep.differences import describe_differences
from decent.sweep.file import plan_sweep
from decent.sweep.tuning import SweepRun


@dataclass(frozen=True)
class SweepResult:
    """A sweep that has ended. A notebook shows its figure."""

    folder: Path
    metric: str
    lines: list[RunGroup]
    """one for each `case` and `method`, with its `graph`, its tuned `values` and its `runs`. A run
    has `curves` and `final` values, by the name of their measure"""

    @classmethod
    def read(cls, folder: Path) -> SweepResult:
        """Raises RuntimeFault if all runs have diverged."""
        lines, metric = read_sweep(folder)
        if not any(line.runs for line in lines):
            raise RuntimeFault("every run of the sweep has diverged. Try smaller learning rates")
        return cls(folder, metric, lines)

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

    def _repr_svg_(self) -> str:
        return self.figures[0].read_text(encoding="utf-8")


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
    result = SweepResult.read(folder)
    result.write()
    return result
