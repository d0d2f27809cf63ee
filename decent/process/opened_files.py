"""Record which files a script reads, so that they can be sent to machines that join the run."""

import json
import os
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any

from decent.runtime.shared.project import MOST_IN_FOLDER, package_of_file, source_file_of

MOST = 10_000
"""files that are noted"""


def log_opened_files(notes: Path) -> None:
    """Log the files that Python reads from now on to the file `notes`, if that exists.

    Only one module of each library is logged.
    """
    if not notes.exists():
        return
    descriptor = os.open(notes, os.O_WRONLY | os.O_APPEND)
    seen: set[str] = set()
    in_folder = Counter[str]()

    def note(name: str, is_written: bool) -> None:
        path = os.path.abspath(name)
        folder = os.path.dirname(path)
        is_code = path.endswith((".py", ".pyc"))
        library = package_of_file(source_file_of(path))
        if library == "" or (library is not None and not is_code):
            return
        if (library or path) in seen or (in_folder[folder] > MOST_IN_FOLDER and not is_code):
            return
        seen.add(library or path)
        in_folder[folder] += not is_code
        if not is_written:  # then others need not have it, also if the script reads it later
            os.write(descriptor, f"{json.dumps(path)}\n".encode())

    def on_event(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and len(seen) < MOST:
            name, _, flags = arguments
            if isinstance(name, str | bytes | os.PathLike):
                with suppress(OSError):  # the script must not fail for our notes
                    note(os.fsdecode(name), bool(flags & (os.O_CREAT | os.O_WRONLY)))

    sys.addaudithook(on_event)
