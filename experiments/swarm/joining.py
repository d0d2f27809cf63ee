"""Time a newcomer from the end of its download to its first useful step, in young and old runs."""

import os
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

SCRIPT = Path(__file__).with_name("joining_script.py")
KINDS = "loop", "trainer", "lightning", "stream"
AGES = 500, 5000
START_STEPS = 50
"""which the first machine makes while the second one starts"""
PATIENCE_S = 2400


class Step(NamedTuple):
    number: int
    updates: int
    end_s: float


class Machine:
    """Runs `decent worker` with the script in a folder of its own."""

    def __init__(self, folder: Path, words: list[str], variables: dict[str, str]) -> None:
        folder.mkdir(parents=True)
        shutil.copy(SCRIPT, folder)
        self._notes = folder / "steps.txt"
        self._notes.touch()
        with (folder / "output.txt").open("w") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "decent", "worker", *words],
                cwd=folder,
                env=os.environ | variables | {"NOTES": str(self._notes), "OMP_NUM_THREADS": "1"},
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def steps(self) -> list[Step]:
        rows = (line.split() for line in self._notes.read_text().split("\n")[:-1])
        return [Step(int(number), int(updates), float(end_s)) for _, number, updates, end_s in rows]

    def wait_for(self, is_awaited: Callable[[Step], bool]) -> Step:
        """Return the first such step."""
        until_s = time.monotonic() + PATIENCE_S
        while self.process.poll() is None and time.monotonic() < until_s:
            if step := next(filter(is_awaited, self.steps()), None):
                return step
            time.sleep(1)
        raise RuntimeError(f"the machine has ended, or hangs: see {self._notes.parent}")


def time_all(home: Path) -> Iterator[dict[str, Any]]:
    """Yield a row for each kind of script and each age."""
    for kind in KINDS:
        for age in AGES:
            yield time_join(kind, age, home / f"{kind}-{age}")


def time_join(kind: str, age: int, home: Path) -> dict[str, Any]:
    """Let a machine join a run of this `kind` of script at about the step `age`."""
    past = age - START_STEPS
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    words = ["--averaging", "gossip", "--rendezvous", address, "-o", "run"]
    words += [SCRIPT.name, kind, str(past)]
    variables = {"DECENT_TOKEN": secrets.token_hex(16), "DECENT_NO_DISCOVERY": "1"}
    machines = [Machine(home / "first", words, variables | {"IS_FIRST": "1"})]
    try:
        machines[0].wait_for(lambda step: step.number >= past)
        machines.append(Machine(home / "second", words, variables))
        downloaded = machines[1].wait_for(lambda step: step.number == 1)
        useful = machines[1].wait_for(lambda step: step.updates > 0)
        joined = machines[0].wait_for(lambda step: step.end_s > downloaded.end_s)
    finally:
        for each in machines:
            os.killpg(each.process.pid, signal.SIGKILL)
    took_s = useful.end_s - downloaded.end_s
    ends_s = [each.end_s for each in machines[0].steps() if past < each.number < joined.number]
    step_s = median(later - earlier for earlier, later in pairwise(ends_s))
    return {
        "script": kind,
        "joined at step": joined.number,
        "step, s": round(step_s, 2),
        "first useful step": useful.number,
        "after, s": round(took_s, 1),
        "of the run's age, %": round(100 * took_s / (step_s * joined.number), 1),
    }
