"""People at computers in network namespaces, who type commands of decent and read what they say."""

import re
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from decent.files.machines import read_machines
from launcher.averaging import until
from launcher.homes import Homes
from launcher.jobs import PATIENCE_S

DECENT = [sys.executable, "-P", "-m", "decent"]


class Person:
    """Works on `host`, in a folder of that name below `home`."""

    def __init__(self, homes: Homes, host: str, home: Path) -> None:
        self.folder = home / host
        self.folder.mkdir()
        self._homes = homes
        self._host = host
        self._log = self.folder / f"{host}.log"
        self._started_s = 0.0
        self.process: subprocess.Popen[Any]

    def start(self, *words: str, stdin: int = subprocess.DEVNULL) -> None:
        """Start a command. It may look for routers and runs: these are the test's own."""
        self._log.unlink(missing_ok=True)
        self._started_s = time.perf_counter()
        self.process = self._homes.start(
            self._host, [*DECENT, *words], self.folder, stdin, DECENT_NO_DISCOVERY=""
        )

    def in_another_terminal(self, *words: str) -> str:
        """Run a command that only uses files, and return what it prints."""
        done = subprocess.run(
            [*DECENT, *words], cwd=self.folder, capture_output=True, text=True, timeout=PATIENCE_S
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    @property
    def screen(self) -> str:
        return self._log.read_text()

    @property
    def seconds(self) -> float:
        """The time since the latest command was started."""
        return time.perf_counter() - self._started_s

    def reads(self, pattern: str) -> str:
        """Wait until the screen shows `pattern`; return its first group, or else all of it."""
        until(lambda: self.process.poll() is not None or re.search(pattern, self.screen), pattern)
        found = re.search(pattern, self.screen)
        assert found, self.screen
        return found[found.lastindex or 0]

    @property
    def run_folder(self) -> Path:
        """The only run folder of this person."""
        [file] = self.folder.glob("runs/*/machines.json")
        return file.parent

    @property
    def step(self) -> int:
        """The run's step at this machine while it trains; 0 at other times."""
        machines = [
            each
            for file in self.folder.glob("runs/*/machines.json")
            for each in read_machines(file.parent)
        ]
        return sum(
            each.visits[-1].last
            for each in machines
            if each.here and each.visits and each.visits[-1].end == "training"
        )

    def trains_until(self, step: int) -> None:
        until(lambda: self.step >= step, f"{self._host} is at step {step}", self.process)

    def presses_ctrl_c(self) -> None:
        self.process.send_signal(signal.SIGINT)
        self.ends(130)

    def ends(self, code: int = 0) -> None:
        """Wait for the command's end, for as long as its training makes progress."""
        reached = 0
        while (step := self.step) > reached:
            reached = step
            with suppress(subprocess.TimeoutExpired):
                self.process.wait(PATIENCE_S)
        assert self.process.wait(PATIENCE_S) == code, self.screen

    @property
    def model(self) -> bytes:
        return (self.run_folder / "merged.safetensors").read_bytes()
