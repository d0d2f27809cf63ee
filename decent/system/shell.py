"""Commands that are printed for the user to paste."""

from __future__ import annotations

import shlex
import subprocess

from decent.system import WINDOWS


def quote(*words: str) -> str:
    """Return these words as the shell of this system reads them."""
    return subprocess.list2cmdline(words) if WINDOWS else shlex.join(words)
