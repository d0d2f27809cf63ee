"""Write decent's messages to a worker's log, which also has all output of the user's script."""

import os
import re
import sys

LOG_VARIABLE = "DECENT_LOG"
"""has the path of the log in a worker's processes"""
TERMINAL_VARIABLE = "DECENT_TERMINAL"
"""has the columns and lines of the terminal that shows the log, if one does"""
INTERRUPTION = re.compile(r"\r?\n\[decent\] (.*?)\r?\n")
"""a message that may stand within a line of the script, and that a terminal may wrap"""


def say(text: str) -> None:
    """Print a message on a line of its own, even if the script is drawing a progress bar."""
    log = os.environ.get(LOG_VARIABLE)
    stream = sys.__stdout__  # the script's own `sys.stdout` may copy to one of its files
    if log is None or stream is None or stream.closed:
        print(text, flush=True)
        return
    stream.flush()
    is_marked = TERMINAL_VARIABLE in os.environ or _ends_within_line(log)
    start = "\n[decent] " if is_marked else ""
    stream.write("".join(f"{start}{line}\n" for line in text.split("\n")))
    stream.flush()


def _ends_within_line(log: str) -> bool:
    try:
        with open(log, "rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - 4096))
            tail = file.read().decode(errors="replace")
    except OSError:
        return False
    return INTERRUPTION.sub("", tail)[-1:] not in ("", "\n")
