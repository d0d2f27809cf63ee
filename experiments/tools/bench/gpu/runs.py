"""Run a script alone or under `decent launch`, with a time limit, and read what it has left.

This uses only what a user has: the command, the run folder, and the script's own output. A script
reports its figures in lines such as `figures {"loss": 0.5}`.
"""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

import psutil

CLONE = Path(__file__).resolve().parents[4]
POLL_S = 0.25
LAST_LINES = 30
"""A failure is described by this many lines of each log."""


class Command:
    """A Python process that runs in `folder`, and writes its output to the file `name`.txt there.

    At the end of a `with` block, the process and its descendants are killed if they still run.
    """

    def __init__(self, arguments: Sequence[str], folder: Path, name: str, limit_s: float) -> None:
        self.file = folder / f"{name}.txt"
        self._limit_s = limit_s
        self._end_s = time.perf_counter() + limit_s
        path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(CLONE)]))
        variables = {"PYTHONPATH": path, "PYTHONUNBUFFERED": "1", "DECENT_NO_DISCOVERY": "1"}
        with self.file.open("w") as output:
            self._process = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=folder,
                env=os.environ | variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        self._root = psutil.Process(self._process.pid)
        self._family = {self._root}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._note_descendants()
        for process in self._family:
            with suppress(psutil.Error):
                process.kill()
        self._process.wait()

    @property
    def output(self) -> str:
        return self.file.read_text(errors="replace")

    def wait(self, until: Callable[[], object] = lambda: False) -> int | None:
        """Wait for the exit code, or return None as soon as `until` is true.

        Raises TimeoutError at the command's time limit.
        """
        while self._process.poll() is None and not until():
            if time.perf_counter() > self._end_s:
                raise TimeoutError(f"stopped at the time limit of {self._limit_s:.0f} s")
            self._note_descendants()
            time.sleep(POLL_S)
        return self._process.returncode

    def press_ctrl_c(self) -> None:
        os.killpg(self._process.pid, signal.SIGINT)

    def _note_descendants(self) -> None:
        """Remember them now, because workers have their own groups and may outlive the command."""
        with suppress(psutil.Error):
            self._family.update(self._root.children(recursive=True))


class Run:
    """The folder of a run."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def launch_arguments(self, workers: int, *options: str) -> list[str]:
        """Return Python's arguments for this run, up to the script's name."""
        return ["-m", "decent", "launch", "-n", str(workers), "-o", str(self.folder), *options]

    @property
    def summary(self) -> Any:
        return json.loads((self.folder / "summary.json").read_text())

    def result(self, worker: int) -> Any:
        return json.loads(self._file(worker, "result.json").read_text())

    def log(self, worker: int) -> str:
        """Return the worker's output so far."""
        file = self._file(worker, "log.txt")
        return file.read_text(errors="replace") if file.exists() else ""

    def _file(self, worker: int, name: str) -> Path:
        return self.folder / "workers" / str(worker) / name


def read_figures(output: str) -> dict[str, Any]:
    """Return the latest value of each figure that a script has printed."""
    figures: dict[str, Any] = {}
    for line in output.splitlines():
        _, found, text = line.partition("figures {")
        if found and text.endswith("}"):  # the last line of a live log may be incomplete
            figures |= json.loads("{" + text)
    return figures


def describe_logs(folder: Path) -> str:
    """Return the last lines of the commands and of the workers that have run in `folder`."""
    parts = []
    for file in sorted([*folder.glob("*.txt"), *folder.rglob("log.txt")]):
        lines = file.read_text(errors="replace").splitlines()[-LAST_LINES:]
        parts.append("\n".join([f"--- {file.relative_to(folder)}", *lines]))
    return "\n".join(parts)
