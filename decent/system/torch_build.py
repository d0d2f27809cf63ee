"""Checks whether the installed build of torch fits this machine's GPUs and libraries.

Each check runs in a new process, because a wrong build may crash, and a right one keeps memory on
every GPU that it has used.
"""

import re
import subprocess
import sys
from importlib import metadata
from typing import NamedTuple

from decent.system import cards

INDEXES = "https://download.pytorch.org/whl"
INSTRUCTIONS = "https://pytorch.org/get-started/locally/"
ANSWER_S = 180.0
FOR_OTHER_DEVICES = re.compile("is built without CUDA|Found no NVIDIA driver")
"""matches the problem of a build for CPUs, and of one for NVIDIA on a machine without its GPUs"""
TRY_GPUS = """
import sys, torch
if not (torch.version.cuda or torch.version.hip):
    sys.exit(f"torch {torch.__version__} is built without CUDA and ROCm")
torch.cuda.init()
for number in range(torch.cuda.device_count()):
    torch.cuda.set_device(number)
    torch.ones(1).cuda().add(1).item()
    print("has bfloat16:", torch.cuda.is_bf16_supported(False))
"""


class UsableGpus(NamedTuple):
    """The GPUs on which torch can compute. If one fails, `problem` says why, with the remedy."""

    number: int = 0
    lack_bfloat16: bool = False
    problem: str = ""


def try_gpus() -> UsableGpus:
    """Compute a value on each visible GPU of NVIDIA or AMD."""
    visible = cards.visible_gpus()
    if not visible or cards.visible_devices_variable() == cards.VISIBLE_FOR_INTEL:
        return UsableGpus()
    output, error = _run(sys.executable, TRY_GPUS)
    if error:
        which = "the GPU" if len(visible) == 1 else "all GPUs"
        return UsableGpus(
            problem=f"torch cannot use {which} of this machine ({error}). Install the torch that "
            f"fits your GPU and its driver: {INSTRUCTIONS}"
        )
    answers = re.findall(r"has bfloat16: (\w+)", output)
    return UsableGpus(len(answers), "False" in answers)


def import_error(module: str, python: str = sys.executable) -> str:
    """Return why the interpreter `python` cannot import `module`; an empty text if it can."""
    return _run(python, "import sys; __import__(sys.argv[1])", module)[1]


def build_name() -> str:
    """Return the name of torch's build, such as cu128; empty unless it is from torch's indexes."""
    build = metadata.version("torch").partition("+")[2]
    return build if re.fullmatch(r"cpu|xpu|cu\d+|rocm[\d.]+", build) else ""


def _run(python: str, code: str, *arguments: str) -> tuple[str, str]:
    """Run `code`; return its output, and one line about its error if it has failed."""
    command = [python, "-P", "-c", code, *arguments]
    try:
        done = subprocess.run(
            command, capture_output=True, encoding="utf-8", errors="replace", timeout=ANSWER_S
        )
    except subprocess.TimeoutExpired:
        return "", f"no answer within {ANSWER_S:.0f} s"
    if not done.returncode:
        return done.stdout, ""
    errors = re.findall(r"^[\w.]+Error: (.+)", done.stderr, re.MULTILINE)
    lines = errors or done.stderr.strip().splitlines() or [f"exit code {done.returncode}"]
    return done.stdout, lines[-1]
