"""Start the processes of a rival once, and let them run many trials."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec
from race import uplinks
from race.cells import Trial, Uplink
from race.ledger import Result

PROGRAM = Path(__file__).with_name("rank.py")


class Ranks(ExitStack):
    """A context manager that keeps its processes until a trial needs another network."""

    def __init__(self) -> None:
        super().__init__()
        self._network: tuple[int, Uplink | None] | None = None
        self._processes: list[subprocess.Popen[str]] = []

    def run(self, trial: Trial, link: Uplink | None = None) -> list[Result]:
        """Return the result of each rank. Without a link, they use the loopback device."""
        if self._network != (trial.machines, link):
            self.close()
            self._start(trial.machines, link)
        for process in self._processes:
            print(msgspec.json.encode(trial).decode(), file=process.stdin, flush=True)
        return [_read_result(process) for process in self._processes]

    def _start(self, machines: int, link: Uplink | None) -> None:
        store = Path(self.enter_context(TemporaryDirectory())) / "store"
        bed = self.enter_context(uplinks.emulate(machines, link)) if link else None
        device = "eth0" if bed else "lo"
        options = {
            "env": os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": device},
            "stdin": subprocess.PIPE,
            "stdout": subprocess.PIPE,
            "stderr": subprocess.STDOUT,
            "text": True,
        }
        self._network = machines, link
        self._processes = []
        for rank in range(machines):
            command = [sys.executable, str(PROGRAM), str(rank), str(machines), str(store)]
            if bed:
                process = bed.start(rank, command, **options)
            else:
                process = subprocess.Popen(command, **options)
            self._processes.append(self.enter_context(process))
            self.callback(process.kill)


def _read_result(process: subprocess.Popen[str]) -> Result:
    assert process.stdout is not None
    output = []
    for line in process.stdout:
        if line.startswith("RESULT "):
            return json.loads(line.removeprefix("RESULT "))
        output.append(line)
    raise RuntimeError(f"a rival ended without a result:\n{''.join(output)}")
