"""Run a contender once, as real processes, and measure it."""

import json
import os
import secrets
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from statistics import mean
from tempfile import mkdtemp

import click

from experiments import uplinks
from experiments.rivals.contenders import CONTENDERS, HOSTS, STEP_S
from experiments.rivals.preparation import job_data, rivals_python
from experiments.rivals.records import HERE, Outcome, Run
from experiments.rivals.scripts.job import BATCH, Task

SCRIPTS = HERE / "scripts"
UNLIMITED_MBPS = 10_000
LONGEST_S = 900


def measure(run: Run, home: Path) -> Outcome:
    """Return the outcome of a run. Its logs stay in a new folder in `home`."""
    sample_s = STEP_S * HOSTS / BATCH if run.mbps else 0.0
    task = Task(str(job_data(home)), run.seed, run.steps, run.settings["rate"], sample_s)
    command = _command(run, json.dumps(asdict(task)), home)
    logs = Path(mkdtemp(prefix=f"{run.contender}-", dir=home))
    variables = _variables()
    if run.contender == "alone":
        subprocess.run(command, cwd=logs, env=variables, check=True)
        return _outcome([logs], sent_bytes=0)

    folders = [logs / f"host-{me}" for me in range(HOSTS)]
    with uplinks.emulate(HOSTS, uplinks.Uplink(run.mbps or UNLIMITED_MBPS)) as bed:
        processes = []
        for me, folder in enumerate(folders):
            folder.mkdir()
            with (folder / "output.txt").open("w") as log:
                options = {"cwd": folder, "env": variables, "stdout": log, "stderr": log}
                processes.append(bed.start(me, command, **options))
        _wait(processes, logs)
        sent_bytes = mean(map(uplinks.sent_bytes, bed.names))
    return _outcome(folders, sent_bytes)


def _command(run: Run, task: str, home: Path) -> list[str]:
    contender = CONTENDERS[run.contender]
    script = [str(SCRIPTS / contender.script), task]
    if run.contender == "alone":
        return [sys.executable, *script]
    if contender.is_decent:
        worker = [sys.executable, "-m", "decent", "worker", "--place", "{me}", "-n", "{n}"]
        worker += ["--rendezvous", f"{{first}}:{uplinks.RENDEZVOUS_PORT}"]
        return [*worker, "--averaging", run.contender, "-o", "run", *script]
    host = ["{me}", "{n}", "{address}", "{first}"]
    return [str(rivals_python(home)), *script, json.dumps(run.settings), *host]


def _variables() -> dict[str, str]:
    return os.environ | {
        "PYTHONPATH": str(HERE.parents[1]),
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": "eth0",
        "HIVEMIND_MEMORY_SHARING_STRATEGY": "file_descriptor",  # leaves nothing in /dev/shm
        "DECENT_NO_DISCOVERY": "1",
        "DECENT_TOKEN": secrets.token_hex(16),
    }


def _wait(processes: Sequence[subprocess.Popen[str]], logs: Path) -> None:
    """Wait for all processes, but not for those that wait for a failed one."""
    deadline_s = time.monotonic() + LONGEST_S
    while (codes := {each.poll() for each in processes}) != {0}:
        if any(codes):
            raise click.ClickException(f"a host has failed. See the logs in {logs}.")
        if time.monotonic() > deadline_s:
            raise click.ClickException(f"the run took over {LONGEST_S} s. See the logs in {logs}.")
        time.sleep(0.5)


def _outcome(folders: Sequence[Path], sent_bytes: float) -> Outcome:
    results = [json.loads((each / "result.json").read_text()) for each in folders]
    for folder in folders:
        (folder / "model.pt").unlink()
    return Outcome.of_workers(results, sent_bytes)
