"""Run one job to its end, alone or on two emulated machines, and time the whole command."""

import json
import math
import os
import re
import secrets
import subprocess
import sys
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

import uplinks
from msgspec import Struct
from uplinks import Uplink

from decent.files.run_folder import RunFolder
from decent.files.writing import read_json

SCRIPTS = Path(__file__).resolve().parent / "scripts"
MACHINES = 2
EPOCHS = 2
OUTER_STEPS = 4
"""of "diloco", in the whole job"""
SHORT_PERIOD = 4
"""the steps between two outer steps of "diloco-often", which must divide the job's steps"""
DILOCOS = "diloco", "diloco-often"
METHODS = {"default": [], "gossip": ["--averaging", "gossip"]}
RIVALS = "fp16", "powersgd", *DILOCOS
KEPT_BYTES = 4_000_000_000
"""glibc keeps freed memory, or each step would spend time on page faults"""
POLL_S = 0.05
LIMIT_S = 2 * 3600


Result = dict[str, Any]


class Frozen(Struct, frozen=True, forbid_unknown_fields=True):
    """An immutable record that refuses unknown keys."""


class Job(Frozen):
    """A script and its arguments."""

    script: str
    model: str
    lr: float
    samples: int
    held_out: int
    batch: int

    @property
    def steps(self) -> int:
        return EPOCHS * math.ceil(self.samples / self.batch)


class Run(Frozen):
    """A job with a contender: "alone", or one of `METHODS` or `RIVALS`."""

    job: Job
    contender: str
    seed: int = 0
    mbps: int = 1000
    outer_lr: float = 0.0
    outer_momentum: float = 0.0
    """both of DiLoCo"""

    def command(self) -> list[str]:
        job = self.job
        batch = job.batch // MACHINES if self.contender in RIVALS else job.batch
        script = [
            str(SCRIPTS / job.script),
            f"--model={job.model}",
            f"--lr={job.lr}",
            f"--samples={job.samples}",
            f"--held-out={job.held_out}",
            f"--batch={batch}",
            f"--seed={self.seed}",
        ]
        if self.contender in METHODS:
            worker = [sys.executable, "-m", "decent", "worker", "--place", "{me}", "-n", "{n}"]
            options = ["--rendezvous", f"{{first}}:{uplinks.RENDEZVOUS_PORT}", "-o", "run"]
            return [*worker, *options, *METHODS[self.contender], *script]
        if self.contender in RIVALS:
            ranks = ["RANK={me}", "WORLD_SIZE={n}", "LOCAL_RANK=0", "LOCAL_WORLD_SIZE=1"]
            place = ["MASTER_ADDR={first}", "MASTER_PORT=29500", "GLOO_SOCKET_IFNAME=eth0"]
            period = job.steps // OUTER_STEPS if self.contender == "diloco" else SHORT_PERIOD
            outer = period, self.outer_lr, self.outer_momentum
            rival = [SCRIPTS / "rival.py", self.contender, *outer]
            return ["env", *ranks, *place, sys.executable, *map(str, rival), *script]
        return [sys.executable, *script]


def execute(run: Run, home: Path, first_core: int = 0) -> Result:
    """Give each machine a core, and a folder in `home`. Return the result of the first one."""
    cores = sorted(os.sched_getaffinity(0))[first_core:]
    folders = [home / str(me) for me in range(1 if run.contender == "alone" else MACHINES)]
    environment = os.environ | {
        "OMP_NUM_THREADS": "1",
        "MALLOC_MMAP_THRESHOLD_": str(KEPT_BYTES),
        "MALLOC_TRIM_THRESHOLD_": str(KEPT_BYTES),
        "HF_HUB_OFFLINE": "1",
        "DECENT_NO_DISCOVERY": "1",
        "DECENT_TOKEN": secrets.token_hex(16),
    }
    with uplinks.emulate(MACHINES, Uplink(run.mbps)) as bed:
        began_s = time.time()
        processes = []
        for me, folder in enumerate(folders):
            folder.mkdir(parents=True)
            command = ["taskset", "-c", str(cores[me]), *run.command()]
            with (folder / "log.txt").open("w") as log:
                options = {"env": environment, "cwd": folder, "stdout": log, "stderr": log}
                processes.append(bed.start(me, command, **options))
        _wait(processes, folders)
        return _read_result(folders[0], began_s) | {"sent_bytes": uplinks.sent_bytes(bed.names[0])}


def _wait(processes: list[subprocess.Popen[str]], folders: list[Path]) -> None:
    deadline_s = time.monotonic() + LIMIT_S
    while (codes := {each.poll() for each in processes}) != {0}:
        if any(codes) or time.monotonic() > deadline_s:
            ends = [(each / "log.txt").read_text()[-1500:] for each in folders]
            raise RuntimeError("\n".join(["a run has failed, or has taken too long:", *ends]))
        time.sleep(POLL_S)


def _read_result(folder: Path, began_s: float) -> Result:
    """Return the figures. `laps_s` end at each step, with the script, and with the command."""
    [line] = re.findall(r"RESULT (\{.*\})", (folder / "log.txt").read_text())
    result = json.loads(line)
    times_s = [began_s, *result.pop("steps_s"), result.pop("end_s"), time.time()]
    result["laps_s"] = [round(end - start, 2) for start, end in pairwise(times_s)]
    summary = RunFolder(folder / "run").summary
    if summary.exists():
        result |= {key: read_json(summary).get(key) for key in ("sooner", "wall_s")}
    return result
