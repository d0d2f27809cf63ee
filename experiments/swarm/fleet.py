"""Run `decent worker` on emulated hosts, follow their steps, and give them faults."""

import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import uplinks

from decent.files.run_folder import RunFolder
from experiments.tools.testbed import Testbed
from experiments.tools.testbed.hosts import run_tool

POLL_S = 0.1
ONE_THREAD = {"HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}


class Fleet:
    """The hosts of one run, each with a folder in `home`. The file faults.txt logs their faults.

    Each gets the `files` of a script, whose steps sleep `sample_s` for each sample. Waiting fails
    once the run has taken `longest_s`.
    """

    def __init__(
        self, bed: Testbed, home: Path, files: Sequence[Path], sample_s: float, longest_s: float
    ) -> None:
        self.folders = [home / f"host-{me}" for me in range(len(bed.names))]
        self.awake = set[int]()
        self._bed = bed
        self._home = home
        self._files = files
        self._longest_s = longest_s
        shared = {"DECENT_TOKEN": secrets.token_hex(16), "SAMPLE_S": str(sample_s)}
        self._environment = os.environ | ONE_THREAD | shared
        self._began_s = time.monotonic()
        self._processes: dict[int, subprocess.Popen[str]] = {}
        self._steps = [0] * len(bed.names)

    def start(self, host: int, arguments: Sequence[str], rendezvous: str = "") -> None:
        """Start a host's command, which ends with `arguments`. By default it meets at host 0."""
        command = [sys.executable, "-m", "decent", "worker", "--name", "host-{me}", "-o", "run"]
        command += ["--rendezvous", rendezvous or f"{{first}}:{uplinks.RENDEZVOUS_PORT}"]
        folder = self.folders[host]
        copy_files(self._files, folder)
        with (folder / "output.txt").open("w") as log:
            options = {"cwd": folder, "env": self._environment, "stdout": log, "stderr": log}
            self._processes[host] = self._bed.start(host, [*command, *arguments], **options)
        self.awake.add(host)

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

    def split(self, hosts: Sequence[int], seconds: float) -> None:
        """Move the `hosts` to a bridge of their own for so many seconds."""
        ip = f"ip -n {self._bed.names[0].removesuffix('-0')}-net -batch -"
        run_tool(ip, ["link add island up type bridge"])
        run_tool(ip, [f"link set host{me} master island" for me in hosts])
        self.note("the network splits")
        time.sleep(seconds)
        run_tool(ip, [f"link set host{me} master bridge" for me in hosts])
        self.note("the network heals")

    def _signal(self, host: int, number: signal.Signals) -> None:
        for process in run_tool(f"ip netns pids {self._bed.names[host]}").split():
            with suppress(ProcessLookupError):
                os.kill(int(process), number)

    # progress

    def status(self, host: int) -> dict[str, Any]:
        """Return the status of a host's worker; it is empty before the first."""
        with suppress(FileNotFoundError, IndexError):
            text = RunFolder(self.folders[host] / "run").status.read_text()
            return json.loads(text)["workers"][0]
        return {}

    def steps(self) -> list[int]:
        """Return the latest known step of each host that is awake."""
        for me in self.awake:
            self._steps[me] = self.status(me).get("step", self._steps[me])
        return [self._steps[me] for me in sorted(self.awake)]

    def exit_codes(self) -> list[int | None]:
        return [self._processes[me].poll() for me in sorted(self.awake)]

    def elapsed_s(self) -> float:
        return time.monotonic() - self._began_s

    def wait_for_step(self, step: int) -> None:
        self.wait_until(lambda: max(self.steps()) >= step)

    def wait_until(self, is_done: Callable[[], bool]) -> None:
        while True:
            have_ended = None not in self.exit_codes()
            if is_done():
                return
            if have_ended or self.elapsed_s() > self._longest_s:
                raise RuntimeError(f"the run has ended too early, or it hangs: see {self._home}")
            time.sleep(POLL_S)

    def note(self, event: str) -> None:
        with (self._home / "faults.txt").open("a") as log:
            print(f"{self.elapsed_s():.1f} s, steps {self.steps()}: {event}", file=log)


def copy_files(files: Iterable[Path], folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for file in files:
        shutil.copy(file, folder)


def run_script(files: Sequence[Path], folder: Path, *arguments: str) -> str:
    """Run the first of a script's `files` under plain Python, without sleeps. Return its output."""
    copy_files(files, folder)
    return subprocess.run(
        [sys.executable, files[0].name, *arguments],
        cwd=folder,
        env=os.environ | ONE_THREAD | {"SAMPLE_S": "0"},
        check=True,
        capture_output=True,
        text=True,
    ).stdout
