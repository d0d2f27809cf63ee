"""Run the command line as a user of some operating system would."""

import os
import re
import secrets
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

HERE = Path(__file__).parent
WINE = HERE.parents[1] / ".wine" / "python"
"""made by `make_wine.sh`"""
PORTABLE = {"DECENT_PORTABLE": "1", "PYTHONPATH": str(HERE / "hidden")}
"""variables that hide all that only Linux has"""
PATIENCE_S = 280.0


def until(condition: Callable[[], object], what: str, within_s: float = PATIENCE_S) -> None:
    end_s = time.perf_counter() + within_s
    while not condition():
        assert time.perf_counter() < end_s, f"it does not happen that {what}"
        time.sleep(0.1)


class Command:
    """A running command in `folder`, and its `output` so far."""

    def __init__(self, words: list[str], folder: Path, variables: dict[str, str]) -> None:
        options: dict[str, Any] = {}
        if sys.platform == "win32":
            options["creationflags"] = subprocess.CREATE_NEW_PROCESS_GROUP
        self.process = subprocess.Popen(
            words,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            cwd=folder,
            env=os.environ | variables,
            **options,
        )
        self.output = ""
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        with self.process.stdout as lines:
            for line in lines:
                self.output += line.decode(errors="replace")

    def wait_until(self, condition: Callable[[], object], what: str) -> None:
        with suppress(AssertionError):
            until(lambda: condition() or self.process.poll() is not None, what)
        assert condition(), f"it does not happen that {what}:\n{self.output}"

    def wait_for(self, pattern: str) -> str:
        """Return the group of `pattern` as soon as that is printed."""
        self.wait_until(lambda: re.search(pattern, self.output), f"it prints {pattern}")
        return str(re.findall(pattern, self.output)[0])

    def press_ctrl_c(self) -> None:
        self.process.send_signal(getattr(signal, "CTRL_BREAK_EVENT", signal.SIGINT))

    def finish(self, code: int = 0) -> str:
        """Return the output, after the command has ended with this exit code."""
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(PATIENCE_S)
        self._reader.join(2)  # Wine's server keeps the pipe open
        assert self.process.poll() == code, self.output
        assert "Traceback" not in self.output, self.output
        return self.output


class Machine:
    """A `system` whose commands run in `folder`: "own", "wine", or "portable", which is this one
    without all that only Linux has."""

    def __init__(self, system: str, folder: Path) -> None:
        folder.mkdir()
        self.folder = folder
        self._python = str(WINE) if system == "wine" else sys.executable
        self._mark = secrets.token_hex(8)
        self._variables = {"MACHINE_IN_TEST": self._mark, "DECENT_TOKEN": "a secret for tests"}
        if system == "portable" and sys.platform == "linux":
            self._variables |= PORTABLE

    def start(self, line: str) -> Command:
        return Command([self._python, "-m", "decent", *line.split()], self.folder, self._variables)

    def run(self, line: str, code: int = 0) -> str:
        return self.start(line).finish(code)

    def processes(self) -> list[psutil.Process]:
        """Return the processes of Python that its commands have started, and that still live."""
        found = []
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                is_ours = process.environ().get("MACHINE_IN_TEST") == self._mark
                if is_ours and "python" in process.name().lower():
                    found.append(process)
        return found

    def switch_off(self) -> None:
        for process in self.processes():
            with suppress(psutil.Error):
                process.kill()
