"""Run distorted_digits.py alone, then on two workers, and print the times and the losses.

Each "machine" is one core of this computer, which also does all of decent's work for it. The two
talk over TCP. Where the system cannot pin a process to a core, each has one thread.
"""

import argparse
import os
import re
import secrets
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Collection
from contextlib import ExitStack, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import NamedTuple

import psutil

SCRIPT = str(Path(__file__).resolve().with_name("distorted_digits.py"))
CORES = sorted(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else []
BUSY = 0.1
"""the share of a core's time from which other programs spoil the comparison"""


class Result(NamedTuple):
    training_s: float
    command_s: float
    loss: float
    busy: float
    """the share of its cores' time that other programs took; 0 if that is not known"""


def two_cores() -> list[int]:
    """Return two of the allowed cores: if possible, not two hyper-threads of the same one."""
    files = {
        k: Path(f"/sys/devices/system/cpu/cpu{k}/topology/thread_siblings_list") for k in CORES
    }
    physical = {file.read_text(): k for k, file in files.items() if file.exists()}
    return [*physical.values()][:2] if len(physical) > 1 else [CORES[0], CORES[-1]]


def busy_s(machines: int) -> float:
    """Return for how long the cores of so many machines have been busy; 0 without pinning."""
    if not CORES:
        return 0.0
    times = psutil.cpu_times(percpu=True)
    used = [times[core] for core in {*two_cores()[:machines]} if core < len(times)]
    return sum(each.user + each.nice + each.system + each.steal for each in used)


def wait_for(commands: Collection[subprocess.Popen[bytes]]) -> float:
    """Wait until all have ended or one has failed. Return the processor time of their processes."""
    used_s: dict[psutil.Process, float] = {}
    for turn in count():
        codes = [each.poll() for each in commands]
        if None not in codes or any(codes):
            break
        if turn % 5 == 0:  # the search takes time from the workers' cores
            processes = psutil.Process().children(recursive=True)
        for process in processes:
            with suppress(psutil.Error):
                times = process.cpu_times()
                used_s[process] = times.user + times.system
        time.sleep(0.2)
    return sum(used_s.values())


def run(*commands: list[str]) -> Result:
    """Run Python with each command at once, on a core of its own. Return the worst results."""
    environment = os.environ | {"OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1"}
    environment["DECENT_TOKEN"] = secrets.token_urlsafe(24)
    start_s = time.perf_counter()
    busy_before_s = busy_s(len(commands))
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        logs = {}
        for machine, command in enumerate(commands):
            log = Path(folder, f"{machine}.txt")
            pin = partial(os.sched_setaffinity, 0, {two_cores()[machine]}) if CORES else None
            process = subprocess.Popen(
                [sys.executable, *command],
                cwd=folder,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=stack.enter_context(log.open("w")),
                stderr=subprocess.STDOUT,
                preexec_fn=pin,
            )
            stack.enter_context(process)
            stack.callback(process.terminate)
            logs[process] = log
        own_s = wait_for(logs)
        output = "\n".join(log.read_text("utf-8", "replace") for log in logs.values())
    if any(each.returncode for each in logs):
        sys.exit(f"{output}\nThe demo has failed; its output is above.")
    times_s = map(float, re.findall(r"trained for (\S+) s", output))
    losses = map(float, re.findall(r"unseen digits: loss (\S+),", output))
    command_s = time.perf_counter() - start_s
    others_s = max(0.0, busy_s(len(commands)) - busy_before_s - own_s)
    return Result(max(times_s), command_s, max(losses), others_s / command_s / len(commands))


def on_two_workers(script: list[str]) -> list[list[str]]:
    """Return the command of each machine."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    worker = (
        f"-m decent worker -n 2 --rendezvous 127.0.0.1:{port} --set runtime.shared_memory=false"
    )
    return [[*worker.split(), "--place", place, "-o", f"run-{place}", *script] for place in "01"]


def run_and_print(name: str, *commands: list[str]) -> Result:
    print(f"{name:<28}", end="", flush=True)
    result = run(*commands)
    print(f"{result.training_s:8.1f} s{result.command_s:14.1f} s{result.loss:12.3f}")
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=250)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--shorter", action="store_true", help="also run 90 %% of the steps alone")
    arguments = parser.parse_args()
    steps = arguments.steps

    def script(steps: int) -> list[str]:
        return [SCRIPT, "--steps", str(steps), "--seed", str(arguments.seed)]

    print(f"{Path(SCRIPT).name}, {steps} steps. Each machine is one core of this computer.")
    if (len(CORES) or os.cpu_count()) == 1:
        print("There is only one core here, so two workers cannot be faster.")
    print(f"\n{'training':>38}{'whole command':>16}{'test loss':>12}")
    alone = run_and_print("one machine, without decent", script(steps))
    if arguments.shorter:
        run_and_print("  with 90 % of the steps", script(round(0.9 * steps)))
    together = run_and_print("two machines, with decent", *on_two_workers(script(steps)))
    busy = max(alone.busy, together.busy)
    if busy > BUSY:
        print(
            f"\nOther programs took {busy:.0%} of the cores, so these times cannot be compared. "
            "Run the demo again when two cores are free."
        )
    elif alone.training_s:
        print(
            f"\nTwo machines took {together.training_s / alone.training_s:.2f} of the training "
            f"time, and {together.command_s / alone.command_s:.2f} of the whole command's."
        )


if __name__ == "__main__":
    main()
