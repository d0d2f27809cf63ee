"""Runs workers as a step of a Slurm job: `srun` starts one for each task, and they meet on the
first node. Slurm does not restart a worker that dies, and the others continue."""

import os
import re
import secrets
import socket
import subprocess
import sys
import warnings
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NoReturn

from decent.errors import ConfigError, InputWarning
from decent.system import require_linux

ANSWER_S = 20.0
"""time limit of `scontrol` and `sinfo`"""
NO_GPU = "the cluster has GPUs, but no worker gets its own. For that, set SLURM_GPUS_PER_TASK=1"


def srun_command(
    workers: int, threads: int, gpus: int, arguments: Sequence[str], in_job: bool = False
) -> list[str]:
    """Return the `srun` command that runs `decent worker` with `arguments` in each task. Progress
    and errors of all workers are shown, and the summary of the first.

    A new job gets `threads` processors for each worker and one for its communicator. A step of a
    job may use all processors of that job, unless srun is told a number. With several `gpus` for
    each worker, tasks are given as many.
    """
    tasks = [f"--ntasks={workers}", "--output=0", "--error=all"]
    if not in_job:
        tasks.append(f"--cpus-per-task={threads + 1}")
    if gpus > 1:
        tasks.append(f"--gpus-per-task={gpus}")
    survive_failures = ["--kill-on-bad-exit=0", "--no-kill"]
    worker = [sys.executable, "-m", "decent", "worker", *arguments]
    return ["srun", *survive_failures, *tasks, *worker]


def launch(workers: int, threads: int, gpus: int, arguments: Sequence[str]) -> NoReturn:
    """Replace this process by `srun`. Inside a job it runs a step of that job, otherwise it submits
    a new one."""
    require_linux("--engine slurm")
    os.environ.setdefault("DECENT_TOKEN", secrets.token_urlsafe(24))
    lacks_gpu = gpus == 1 and not os.environ.keys() & {"SLURM_GPUS_PER_TASK", "SLURM_JOB_GPUS"}
    if lacks_gpu and "gpu" in _answer_of("sinfo", "--noheader", "--format=%G"):
        warnings.warn(NO_GPU, InputWarning, stacklevel=2)
    srun = srun_command(workers, threads, gpus, arguments, in_job="SLURM_JOB_ID" in os.environ)
    try:
        os.execvp(srun[0], srun)
    except FileNotFoundError:
        raise ConfigError(
            "--engine slurm: the command srun was not found",
            remedy="run this on a node of the Slurm cluster",
        ) from None


def first_node(environment: Mapping[str, str]) -> str | None:
    """Return the name or address at which others reach the node of worker 0, or None outside a job
    step."""
    nodes = environment.get("SLURM_STEP_NODELIST")
    if nodes is None:
        return None
    name = re.sub(r"\[(\w+).*", r"\1", nodes).partition(",")[0]  # of a1,a2 or a[1-2,5]
    with suppress(OSError):
        socket.getaddrinfo(name, None)
        return name
    # DNS does not know the name, but Slurm may know its address.
    found = re.search(r"\bNodeAddr=(\S+)", _answer_of("scontrol", "show", "node", name))
    return found[1] if found else name


def _answer_of(*command: str) -> str:
    """Return the output of a command of Slurm; empty if it does not answer."""
    try:
        return subprocess.run(command, capture_output=True, text=True, timeout=ANSWER_S).stdout
    except OSError, subprocess.TimeoutExpired:
        return ""
