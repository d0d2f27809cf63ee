"""Quotes commands for the user's shell, and replaces this process with another command."""

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from typing import NoReturn

from decent.system import WINDOWS


def quote(*words: str) -> str:
    """Join `words` into a command line, quoted for this system's shell."""
    return subprocess.list2cmdline(words) if WINDOWS else shlex.join(words)


def exec_command(words: Sequence[str], variables: Mapping[str, str]) -> NoReturn:
    """Run a command in the place of this process, with further environment variables."""
    environment = {**os.environ, **variables}
    sys.stdout.flush()
    sys.stderr.flush()
    if WINDOWS:  # its exec would return to the shell at once
        signal.signal(signal.SIGINT, lambda *_: None)  # the command gets Ctrl-C too
        sys.exit(subprocess.call(words, env=environment))
    os.execve(words[0], [*words], environment)
