"""Notice when a test starts workers or `decent` commands as processes."""

from __future__ import annotations

import os
import re
import sys
from typing import Any

from decent.system.fork_server import ForkedChild

COMMAND = re.compile(r"^(\S*/)?decent |-m decent( |$)|from decent\.cli import main")
started: list[str] = []
"""what has been started since this list was last cleared"""


def install() -> None:
    """Add every later start to `started`."""
    fork = ForkedChild.__init__

    def note_and_fork(*arguments: Any) -> None:
        started.append("a worker")
        fork(*arguments)

    ForkedChild.__init__ = note_and_fork
    sys.addaudithook(_note_command)


def _note_command(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "subprocess.Popen":
        words = arguments[1] if isinstance(arguments[1], list | tuple) else [arguments[1]]
        if COMMAND.search(" ".join(map(os.fsdecode, words))):
            started.append("a decent command")
