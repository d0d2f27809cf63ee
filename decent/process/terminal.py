"""Let a script take its log for the terminal that shows it, so that it draws its bars as alone."""

import os
import sys

from decent.files.worker_log import TERMINAL_VARIABLE
from decent.system import WINDOWS


def pose_as_terminal() -> None:
    """Give the standard output and error the size of the launcher's terminal, if it has one.

    A pseudo-terminal would block the script whenever the launcher does not read from it.
    """
    if TERMINAL_VARIABLE not in os.environ:
        return
    columns, lines = os.environ[TERMINAL_VARIABLE].split()
    os.environ.update(COLUMNS=columns, LINES=lines)
    real_size = os.get_terminal_size

    def get_terminal_size(fd: int = 1, /) -> os.terminal_size:
        return os.terminal_size((int(columns), int(lines))) if fd in (1, 2) else real_size(fd)

    os.get_terminal_size = get_terminal_size
    if not WINDOWS:  # where libraries would go on to call the console's own functions
        for stream in (sys.stdout, sys.stderr):
            stream.isatty = lambda: True  # type: ignore[method-assign]
