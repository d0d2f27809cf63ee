"""The fork server of a program that has started it before it knew whether it needs it."""

import os
import subprocess
import sys
from pathlib import Path

from tests.runtime.nodes import until

PROGRAM = """
from multiprocessing import forkserver
from decent.system import fork_server
fork_server.prepare_early()
print(forkserver._forkserver._forkserver_pid)
"""


def test_a_fork_server_without_workers_ends_with_its_program(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM],
        capture_output=True,
        text=True,
        check=True,
        env={**os.environ, "TMPDIR": str(tmp_path)},
    )
    server = Path("/proc", done.stdout.strip())
    until(lambda: not server.exists(), "the server ends")
    assert list(tmp_path.iterdir()) == []
