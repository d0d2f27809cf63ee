"""The GPUs of this machine, found without torch; Intel's only if the user has listed them.

Once a process has asked torch about them, it can no longer choose which of them it sees.
"""

import os
import re
import shutil
import subprocess
from contextlib import suppress
from functools import cache
from itertools import takewhile
from pathlib import Path

VISIBLE = "CUDA_VISIBLE_DEVICES"
VISIBLE_FOR_AMD = "HIP_VISIBLE_DEVICES"
"""overrides CUDA_VISIBLE_DEVICES if it is set"""
BELOW_HIP = "ROCR_VISIBLE_DEVICES"
"""chooses AMD's GPUs first. The two others then count those from 0"""
VISIBLE_FOR_INTEL = "ZE_AFFINITY_MASK"
AMD_NODES = Path("/sys/class/kfd/kfd/topology/nodes")
WSL_PROGRAMS = "/usr/lib/wsl/lib"
"""has nvidia-smi under WSL, and is not on the PATH of every shell"""
ANSWER_S = 20.0
"""A driver that has to wake several GPUs takes some seconds."""


def visible_devices_variable() -> str:
    """Return the name of the variable that chooses among this machine's GPUs."""
    if VISIBLE_FOR_INTEL in os.environ and not (_count_nvidia() or _count_amd()):
        return VISIBLE_FOR_INTEL
    return VISIBLE_FOR_AMD if VISIBLE_FOR_AMD in os.environ else VISIBLE


def are_visible_gpus_set() -> bool:
    """Return whether the user or a job scheduler has set which GPUs are visible."""
    return visible_devices_variable() in os.environ or BELOW_HIP in os.environ


def gpus_in(text: str) -> list[str]:
    """Return the GPUs that the value of a variable names. As for CUDA, an invalid one ends it."""
    names = (each.strip() for each in text.split(","))
    return [*takewhile(re.compile(r"[\d.]+|(GPU|MIG)-.+").fullmatch, names)]


def visible_gpus() -> list[str]:
    """Return the GPUs that this process may use, as `visible_devices_variable` names them."""
    chosen = os.environ.get(visible_devices_variable())
    if BELOW_HIP in os.environ and not _count_nvidia() and _count_amd():
        left = [str(number) for number in range(len(gpus_in(os.environ[BELOW_HIP])))]
        if chosen is None:
            return left
        return [*takewhile(lambda each: each in left or not each.isdecimal(), gpus_in(chosen))]
    if chosen is None:
        return [str(number) for number in range(_count_nvidia() or _count_amd())]
    return gpus_in(chosen)


def set_visible_gpus(worker: int, count: int = 1) -> bool:
    """Hide all GPUs from this process except the `count` that belong to `worker`.

    `worker` counts the workers of this machine from 0. Workers share GPUs if the machine has too
    few for all. If it has fewer than `count`, nothing is hidden, and the result is false.
    """
    names = visible_gpus()
    groups = len(names) // count
    if groups:
        first = worker % groups * count
        os.environ[visible_devices_variable()] = ",".join(names[first : first + count])
    return bool(groups)


@cache
def _count_nvidia() -> int:
    program = shutil.which("nvidia-smi") or shutil.which("nvidia-smi", path=WSL_PROGRAMS)
    if program is not None:
        with suppress(OSError, subprocess.SubprocessError):
            answer = subprocess.run([program, "-L"], capture_output=True, timeout=ANSWER_S)
            return len(re.findall(rb"^GPU \d+:", answer.stdout, re.MULTILINE))
    return 0


def _count_amd() -> int:
    count = 0
    for node in AMD_NODES.glob("*/properties"):
        with suppress(OSError):  # a container may not read those of other GPUs
            count += bool(re.search(rb"^simd_count [1-9]", node.read_bytes(), re.MULTILINE))
    return count
