"""Run a script as `python` does, in a fork of the server that has imported torch already."""

import multiprocessing
import os
import runpy
import signal
import sys
import traceback
from contextlib import closing
from multiprocessing.connection import Connection
from pathlib import Path

from decent.system import fork_server


def run_in_fork(script: Path, variables: dict[str, str]) -> None:
    """Run `script` with these environment variables, and check that it succeeds."""
    fork_server.prepare()
    child = fork_server.ForkedChild(_main, script, variables)
    with closing(child.pipe):
        try:
            error = child.pipe.recv()
            child.join()
        finally:
            child.interrupt()
    assert not error, error


def _main(script: Path, variables: dict[str, str], pipe: Connection) -> None:
    """Undo what a fork inherits from the server, run `script`, and send its error or ""."""
    signal.pthread_sigmask(signal.SIG_SETMASK, [])
    multiprocessing.set_start_method(None, force=True)
    os.environ.clear()
    os.environ.update(variables)
    sys.argv = [str(script)]
    sys.path.insert(0, str(script.parent))
    try:
        runpy.run_path(str(script), run_name="__main__")
    except BaseException:
        pipe.send(traceback.format_exc())
    else:
        pipe.send("")
