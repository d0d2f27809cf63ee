"""Four emulated hosts train an unchanged script. One sleeps, the network splits, and one dies.

The same run is made twice: the sleeper returns in one, and never in the other. Its return must not
make the model worse, and all survivors have to save the same model.

The hosts wait for each other at the start, because who begins first changes the loss by several
per cent. So they also expect four at the end, and exit with an error that names the lost ones.
"""

from __future__ import annotations

import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Any

import student
import torch
from race import uplinks
from race.cells import Uplink
from stored_tables import Row

from decent.dev.testbed import Testbed
from decent.dev.testbed.hosts import run_tool
from decent.files.run_folder import RunFolder

METHODS = {"gossip": ["--averaging", "gossip"], "default": []}
SEEDS = 0, 1, 2
"""A run's seed is also the number of the host that dies in it."""
HOSTS = 4
SLEEPER = 3
SPLIT_OFF = 2, SLEEPER
SCRIPT = Path(student.__file__)
SAMPLE_S = 0.003
MBPS = 100.0

SLEEP_STEP = round(0.04 * student.STEPS)
WAKE_STEP = SLEEP_STEP + student.STEPS // 2
SPLIT_STEP = WAKE_STEP + round(0.06 * student.STEPS)
SPLIT_S = 18.0
"""longer than `runtime.dead_s`, so that each side takes the other for dead"""
THROTTLE_STEP = student.STEPS - 8
"""From this step on, the host that will die has a slow uplink, so the last mean takes seconds."""
THROTTLE = "tbf rate 100kbit burst 2000 limit 20000"
LONGEST_RUN_S = 240.0
POLL_S = 0.1


@dataclass
class Outcome:
    """The measurements of one run: loss, saved models and the times of the faults."""

    loss: float
    """of the worst saved model"""
    survivors: int
    saved: int
    different_models: int
    healed_at_step: int
    death_to_save_s: float
    """from the death until the first survivor saved its model, which needs the last mean"""
    has_merged_again: bool
    """whether a trace says that the merge had to go on without the dead host"""
    command_s: float


def compare_all(home: Path) -> Iterator[Row]:
    """Yield a row for each method and seed."""
    for method, seed in product(METHODS, SEEDS):
        yield compare(method, seed, home / f"{method}-{seed}")


def compare(method: str, seed: int, home: Path) -> Row:
    """Run with and without the sleeper's return. A cell with two values has them in this order."""
    back = run_hosts(method, seed, home / "returns", returns=True)
    gone = run_hosts(method, seed, home / "never-returns", returns=False)
    both = back, gone
    return {
        "method": method,
        "seed": seed,
        "loss with the return": back.loss,
        "without it": gone.loss,
        "ratio": back.loss / gone.loss,
        "the script alone": run_alone(seed, home / "alone"),
        "survivors that saved": ", ".join(f"{x.saved} of {x.survivors}" for x in both),
        "different saved models": ", ".join(str(x.different_models) for x in both),
        "healed at step": ", ".join(str(x.healed_at_step) for x in both),
        "from death to saving, s": ", ".join(f"{x.death_to_save_s:.0f}" for x in both),
        "merge began again": ", ".join("yes" if x.has_merged_again else "no" for x in both),
        "command, s": ", ".join(f"{x.command_s:.0f}" for x in both),
    }


def run_alone(seed: int, folder: Path) -> float:
    """Return the loss of the script under plain Python, without sleeps."""
    folder.mkdir(parents=True)
    subprocess.run(
        [sys.executable, SCRIPT, str(seed)],
        cwd=folder,
        env=os.environ | {"OMP_NUM_THREADS": "1", "SAMPLE_S": "0"},
        check=True,
        capture_output=True,
    )
    return _held_out_loss(torch.load(folder / student.SAVED), seed)


def run_hosts(method: str, seed: int, home: Path, returns: bool) -> Outcome:
    """Make one run with all faults. The sleeper is woken only if it `returns`."""
    victim = seed
    with uplinks.emulate(HOSTS, Uplink(MBPS)) as bed:
        fleet = Fleet(bed, home)
        fleet.start([*METHODS[method], SCRIPT.name, str(seed)])
        fleet.wait_until(lambda: min(fleet.steps()) >= SLEEP_STEP)
        fleet.halt(SLEEPER, signal.SIGSTOP)
        fleet.wait_for_step(WAKE_STEP)
        if returns:
            fleet.wake(SLEEPER)
        fleet.wait_for_step(SPLIT_STEP)
        fleet.split(SPLIT_S)
        healed_at_step = max(fleet.steps())
        if healed_at_step >= THROTTLE_STEP:
            raise RuntimeError(f"the training ended before the split healed: see {home}")
        fleet.wait_for_step(THROTTLE_STEP)
        run_tool(f"tc -n {bed.names[victim]} qdisc replace dev eth0 root {THROTTLE}")
        fleet.wait_until(lambda: min(fleet.steps()) >= student.STEPS)
        fleet.halt(victim, signal.SIGKILL)
        died_at = time.time()
        fleet.wait_until(lambda: None not in fleet.exit_codes())
        fleet.note("all have ended")
        command_s = fleet.elapsed_s()
    files = [fleet.folders[me] / student.SAVED for me in fleet.awake]
    files = [each for each in files if each.exists()]
    if not files:
        raise RuntimeError(f"survivors have saved no model: see {home}")
    models = [torch.load(each) for each in files]
    traces = home.glob("host-*/run/workers/*/trace.jsonl")
    return Outcome(
        loss=max(_held_out_loss(each, seed) for each in models),
        survivors=len(fleet.awake),
        saved=len(files),
        different_models=len({_as_bytes(each) for each in models}),
        healed_at_step=healed_at_step,
        death_to_save_s=min(each.stat().st_mtime for each in files) - died_at,
        has_merged_again=any("merging without" in each.read_text() for each in traces),
        command_s=command_s,
    )


class Fleet:
    """The hosts of one run, each with a folder in `home`. The file faults.txt logs their faults."""

    def __init__(self, bed: Testbed, home: Path) -> None:
        self.folders = [home / f"host-{me}" for me in range(HOSTS)]
        self.awake = {*range(HOSTS)}
        self._bed = bed
        self._home = home
        self._began_s = time.monotonic()
        self._processes: list[subprocess.Popen[str]] = []
        self._steps = [0] * HOSTS

    def start(self, arguments: list[str]) -> None:
        """Give every host the same command, which ends with these `arguments`."""
        command = [sys.executable, "-m", "decent", "worker", "-n", str(HOSTS)]
        command += ["--rendezvous", f"{{first}}:{uplinks.RENDEZVOUS_PORT}", "--name", "host-{me}"]
        command += ["-o", "run", *arguments]
        environment = os.environ | {
            "DECENT_TOKEN": secrets.token_hex(16),
            "OMP_NUM_THREADS": "1",
            "SAMPLE_S": str(SAMPLE_S),
        }
        for me, folder in enumerate(self.folders):
            folder.mkdir(parents=True)
            shutil.copy(SCRIPT, folder)
            with (folder / "output.txt").open("w") as log:
                options = {"cwd": folder, "env": environment, "stdout": log, "stderr": log}
                self._processes.append(self._bed.start(me, command, **options))

    # faults

    def halt(self, host: int, number: signal.Signals) -> None:
        """Take a host's link down, so that its peers get no notice, and stop or kill it."""
        self.note(f"host {host} gets {number.name}")
        run_tool(f"ip -n {self._bed.names[host]} link set eth0 down")
        self._signal(host, number)
        self.awake.remove(host)

    def wake(self, host: int) -> None:
        run_tool(f"ip -n {self._bed.names[host]} link set eth0 up")
        self._signal(host, signal.SIGCONT)
        self.awake.add(host)
        self.note(f"host {host} wakes")

    def split(self, seconds: float) -> None:
        """Move the hosts `SPLIT_OFF` to a bridge of their own for so many seconds."""
        ip = f"ip -n {self._bed.names[0].removesuffix('-0')}-net -batch -"
        run_tool(ip, ["link add island up type bridge"])
        run_tool(ip, [f"link set host{me} master island" for me in SPLIT_OFF])
        self.note("the network splits")
        time.sleep(seconds)
        run_tool(ip, [f"link set host{me} master bridge" for me in SPLIT_OFF])
        self.note("the network heals")

    def _signal(self, host: int, number: signal.Signals) -> None:
        for process in run_tool(f"ip netns pids {self._bed.names[host]}").split():
            with suppress(ProcessLookupError):
                os.kill(int(process), number)

    # progress

    def steps(self) -> list[int]:
        """Return the latest known step of each host that is awake."""
        for me in self.awake:
            self._steps[me] = _status(self.folders[me]).get("step", self._steps[me])
        return [self._steps[me] for me in sorted(self.awake)]

    def exit_codes(self) -> list[int | None]:
        return [self._processes[me].poll() for me in sorted(self.awake)]

    def elapsed_s(self) -> float:
        return time.monotonic() - self._began_s

    def wait_for_step(self, step: int) -> None:
        self.wait_until(lambda: max(self.steps()) >= step)

    def wait_until(self, is_done: Callable[[], bool]) -> None:
        while not is_done():
            if self.elapsed_s() > LONGEST_RUN_S:
                raise RuntimeError(f"a host has failed, or the run hangs: see {self._home}")
            time.sleep(POLL_S)

    def note(self, event: str) -> None:
        with (self._home / "faults.txt").open("a") as log:
            print(f"{self.elapsed_s():.1f} s, steps {self.steps()}: {event}", file=log)


def _status(folder: Path) -> dict[str, Any]:
    with suppress(FileNotFoundError, IndexError):
        return json.loads(RunFolder(folder / "run").status.read_text())["workers"][0]
    return {}


def _held_out_loss(state: dict[str, torch.Tensor], seed: int) -> float:
    model = student.make_model()
    model.load_state_dict(state)
    return student.test(model, student.make_data(seed)[1])


def _as_bytes(state: dict[str, torch.Tensor]) -> bytes:
    return b"".join(tensor.numpy().tobytes() for tensor in state.values())
