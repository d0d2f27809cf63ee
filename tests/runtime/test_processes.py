"""The fork server, if it is started early or from several threads."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from decent import environ
from decent.files.copies import live_folder
from decent.files.run_folder import live_variable
from decent.system import fork_server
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


def test_runs_in_threads_keep_their_variables(tmp_path: Path) -> None:
    before = dict(os.environ)

    def begin_runs(folder: Path) -> None:
        folder.mkdir()
        for _ in range(50):
            with live_folder(folder):
                fork_server.prepare()
                inherited = environ.copy()
                assert live_variable(folder) in inherited
                assert inherited.get(fork_server.THREADS) == before.get(fork_server.THREADS)

    with ThreadPoolExecutor(4) as threads:
        [*threads.map(begin_runs, [tmp_path / name for name in "abcd"])]
    assert os.environ == before
