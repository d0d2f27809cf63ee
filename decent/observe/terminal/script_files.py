"""List the files that a script has written on this machine."""

import os
from collections import defaultdict
from collections.abc import Collection
from pathlib import Path

from rich.filesize import decimal

from decent.files.hidden import HiddenFiles, files_below, written_files
from decent.files.run_folder import RunFolder
from decent.files.text_files import make_printable
from decent.observe.formatting import format_count

SHOWN = 6


def describe_script_files(run: Path) -> str:
    """List the script's largest files and folders; empty if it has written none.

    Paths are relative only if `run` is, because a script may run in another folder than the user's.
    """
    sizes = written_files(run)
    if not sizes:
        return ""
    top = _common_path([each.parent for each in sizes])
    groups = defaultdict[str, list[Path]](list)
    for path in sorted(sizes):
        groups[path.parts[len(top.parts)]].append(path)
    totals = {name: sum(sizes[each] for each in files) for name, files in groups.items()}
    names = sorted(groups, key=lambda name: -totals[name])

    where = top
    if top.is_relative_to(Path.cwd()) and not run.is_absolute():
        where = top.relative_to(Path.cwd())
    lines = [f"the script's files, in {where}:" if where.parts else "the script's files:"]
    for name in names[:SHOWN]:
        files = groups[name]
        entry = str(Path(*_common_path(files).parts[len(top.parts) :]))
        if len(files) > 1:
            entry += f"{os.sep} ({len(files):,} files)"
        lines.append(f"  {decimal(totals[name]):>9}  {entry}")
    if rest := sum(len(groups[name]) for name in names[SHOWN:]):
        lines.append(f"  … and {format_count(rest, 'smaller file')}")
    return "\n".join(map(make_printable, lines))


def describe_simulated_files(run: Path) -> str:
    """Say where the first worker of a simulated script has its files; empty if it has none."""
    files = RunFolder(run)
    if not files.simulated.exists():
        return ""
    caches = HiddenFiles(run, run, wait=lambda: None)
    hidden = files_below(files.worker(0).hidden)
    written = [own for own, real in hidden if caches.place(real) is not real]
    if not written:
        return ""
    where = run / _common_path(written).relative_to(run.absolute())
    if all(each.protected.exists() for each in files.existing_workers()):
        return make_printable(f"the script's files, which have replaced none of yours: {where}")
    return make_printable(f"the script's files, from a copy of its folder: {where}")


def _common_path(paths: Collection[Path]) -> Path:
    """Return the longest path that has all of them; empty if they are on different drives."""
    try:
        return Path(os.path.commonpath([*paths]))
    except ValueError:
        return Path()
