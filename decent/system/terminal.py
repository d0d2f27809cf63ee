"""Prints notices while a command runs, and reads what the user types without waiting for it."""

import os
import select
import sys
from contextlib import suppress


def print_notice(text: str) -> None:
    """Print a line of decent's own on the standard error."""
    print(f"decent: {text}", file=sys.stderr, flush=True)


def has_keyboard() -> bool:
    """Return whether the input is a terminal. In the background it is not: reading it would suspend
    this process."""
    if not os.isatty(0):
        return False
    if sys.platform == "win32":
        return True
    with suppress(OSError):
        return os.tcgetpgrp(0) == os.getpgrp()
    return False


def typed_text() -> str:
    """Return what was typed since the last call. Each line ends with a newline."""
    text = ""
    if not has_keyboard():
        return text
    if sys.platform == "win32":
        import msvcrt

        while msvcrt.kbhit():
            text += msvcrt.getwche().replace("\r", "\n")
        return text
    with suppress(OSError):
        while select.select([0], [], [], 0)[0] and (data := os.read(0, 1024)):
            text += data.decode(errors="replace")
    return text
