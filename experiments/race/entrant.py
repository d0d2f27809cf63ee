"""Run the unchanged script under decent, from its first step to its result, on emulated hosts."""

from __future__ import annotations

import json
import os
import re
import secrets
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from threading import Event

import psutil
from msgspec.structs import replace
from race import uplinks
from race.cells import Cell, Trial
from race.checkout import Checkout
from race.ledger import Ledger, Result

HERE = Path(__file__).resolve().parent
POLL_S = 0.2
START_S = 180
"""A run fails after this time plus twice that of one machine."""
END_S = 60
"""Workers get this time to write their folders."""


@dataclass
class Entrant:
    """The runs of one version of decent. If there is a folder `logs`, they are kept in it."""

    ledger: Ledger
    checkout: Checkout
    logs: Path | None = None
    stopped: Event = field(default_factory=Event)
    """ends the runs of all threads"""

    def costs(self) -> Result:
        """Return the processor's seconds per value at full size."""
        return self.ledger.get("costs", self.checkout.digest, self.checkout.measure_costs)

    def result(self, cell: Cell, lr: float, seed: int) -> Result:
        """Return the loss and the mean time of a step."""
        trial = cell.model.trial(lr, seed, cell.job.length)
        trial = replace(trial, contender="decent", machines=cell.machines, step_s=cell.step_s)
        given = {
            "code": self.checkout.digest,
            "trial": trial,
            "link": cell.emulated_link,
            "scale": cell.scale,
        }
        return self.ledger.get("decent", given, lambda: self._run(cell, trial))

    def _run(self, cell: Cell, trial: Trial) -> Result:
        environment = self._environment(cell)
        with (
            TemporaryDirectory() as temporary,
            uplinks.emulate(cell.machines, cell.emulated_link) as bed,
        ):
            home = Path(temporary)
            if self.logs:
                self.logs.mkdir(parents=True, exist_ok=True)
                name = f"{cell.job.name}-{cell.machines}-{cell.link.mbps:g}-{trial.seed}-"
                home = Path(mkdtemp(prefix=name, dir=self.logs))
            psutil.cpu_percent()
            workers = []
            for me in range(cell.machines):
                with (home / f"{me}.log").open("w") as log:
                    options = {"env": environment | {"TMPDIR": temporary}, "cwd": home}
                    command = _command(trial)
                    workers.append(bed.start(me, command, stdout=log, stderr=log, **options))
            limit_s = START_S + 2 * trial.steps * trial.step_s
            result = _await_result(workers, home, limit_s, self.stopped)
            result["sent_bytes"] = uplinks.sent_bytes(bed.names[-1])
            result["cpu_percent"] = psutil.cpu_percent()
            result["commit"] = self.checkout.commit
            if cell.job.original:
                result["costs"] = self.costs()
            psutil.wait_procs([psutil.Process(w.pid) for w in workers if w.poll() is None], END_S)
            with suppress(OSError):
                result["sooner"] = json.loads((home / "run0/summary.json").read_text()).get(
                    "sooner"
                )
        return result

    def _environment(self, cell: Cell) -> dict[str, str]:
        environment = os.environ | {
            "OMP_NUM_THREADS": "1",
            "DECENT_NO_DISCOVERY": "1",
            "DECENT_TOKEN": secrets.token_hex(16),
            "PYTHONPATH": str(self.checkout.folder),
        }
        if cell.job.original is None:
            return environment
        return environment | {
            "PYTHONPATH": f"{self.checkout.folder}{os.pathsep}{HERE / 'startup'}",
            "RACE_SCALE": str(cell.scale),
            "RACE_COSTS": json.dumps(list(self.costs().values())),
        }


def _command(trial: Trial) -> list[str]:
    worker = [sys.executable, "-m", "decent", "worker", "--place", "{me}", "-n", "{n}"]
    options = ["--rendezvous", f"{{first}}:{uplinks.RENDEZVOUS_PORT}", "-o", "run{me}"]
    arguments = trial.width, trial.depth, trial.steps, trial.lr, trial.seed, trial.step_s
    return [*worker, *options, str(HERE / "script.py"), *map(str, arguments)]


def _await_result(
    workers: list[subprocess.Popen[str]], home: Path, limit_s: float, stopped: Event
) -> Result:
    """Return what the first worker's script prints at its end."""
    deadline_s = time.monotonic() + limit_s
    while time.monotonic() < deadline_s and not any(each.poll() for each in workers):
        if found := re.search(r"RESULT (\{.*\})", (home / "0.log").read_text()):
            return json.loads(found[1])
        if stopped.wait(POLL_S):
            break
    ends = [f"{log.name}:\n{log.read_text()[-1500:]}" for log in sorted(home.glob("*.log"))]
    raise RuntimeError("decent failed or took too long.\n" + "\n".join(ends))
