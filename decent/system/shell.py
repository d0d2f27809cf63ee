"""Commands that are printed for the user to paste, or that take the place of this process."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from typing import NoReturn

from decent.system import WINDOWS


def quote(*words: str) -> str:
    """Return these words as the shell of this system reads them."""
    return subprocess.list2cmdline(words) if WINDOWS else shlex.join(words)


def continue_as(words: Sequence[str], variables: Mapping[str, str]) -> NoReturn:
    """Run a command in the place of this process, with further environment variables."""
    environment = {**os.environ, **variables}
    sys.stdout.flush()
    sys.stderr.flush()
    if WINDOWS:  # its exec would return to the shell at once
        signal.signal(signal.SIGINT, lambda *_: None)  # the command gets Ctrl-C too
        sys.exit(subprocess.call(words, env=environment))
    os.execve(words[0], [*words], environment)
