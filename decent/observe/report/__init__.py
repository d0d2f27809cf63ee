"""Write `report.html`: one page that explains a run, in a single file that opens anywhere."""

from collections.abc import Sequence
from pathlib import Path

from decent.files.writing import write_atomic
from decent.observe.report.page import render_report
from decent.observe.report.runs import read_run


def write(folders: Sequence[Path], file: Path) -> None:
    """Write the report on the runs in these folders.

    Raises InputError if a folder has no run, or its files are damaged.
    """
    names = [folder.resolve().name for folder in folders]
    ambiguous = len({*names}) < len(names)
    runs = [read_run(folder, str(folder) if ambiguous else "") for folder in folders]
    write_atomic(file, render_report(runs).encode())
