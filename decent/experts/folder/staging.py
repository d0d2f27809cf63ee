"""Replaces several files of an ensemble as one change.

A command works in DIR/.change/KEY, where it can continue. It touches nothing else until it renames
its result to DIR/.change/ready. If moving those files is interrupted, the next reader finishes it.
"""

import shutil
from pathlib import Path

from decent.errors import ModelError
from decent.files.writing import folder_lock
from decent.system import files

CHANGE = ".change"
READY = f"{CHANGE}/ready"
REMOVED = "removed"
"""the folder in which an ensemble keeps the experts that have left it"""


def finish_change(folder: Path) -> None:
    """Move the files of a finished change, if there is one, into the ensemble."""
    if (folder / READY).is_dir():
        with folder_lock(folder, wait=True):
            move_files(folder, READY)
            shutil.rmtree(folder / CHANGE, ignore_errors=True)


def move_files(folder: Path, source: str, target: str = "", last: str = "") -> None:
    """Replace the entries of `folder / target` by those of `folder / source`, which is removed.

    An empty file deletes its counterpart. Safe to repeat after an interruption.
    """
    if any((folder / each).resolve() != folder.resolve() / each for each in (source, target)):
        raise ModelError(f"{folder} has a link in place of a folder", remedy="copy its content")
    (folder / target).mkdir(exist_ok=True)
    for new in sorted((folder / source).glob("*"), key=lambda each: each.name == last):
        old = folder / target / new.name
        shutil.rmtree(old, ignore_errors=True)
        old.unlink(missing_ok=True)
        if new.is_dir() or new.stat().st_size:
            files.replace(new, old)
    shutil.rmtree(folder / source, ignore_errors=True)
